"""A new public method needs a test in this package."""

import importlib
import inspect
from pathlib import Path

import neumann
import neumann.sync
from tests.contract.driver import INTERFACES


def public_methods(kind):
    return {name for name, _ in inspect.getmembers(kind, callable) if not name.startswith("_")}


def test_every_public_method_has_a_test():
    covered = set()
    for path in Path(__file__).parent.glob("test_*.py"):
        module = importlib.import_module(f"{__package__}.{path.stem}")
        for _, test in inspect.getmembers(module, inspect.isfunction):
            covered.update(*(mark.args for mark in getattr(test, "pytestmark", ()) if mark.name == "covers"))
    assert covered == {f"{kind.__name__}.{name}" for kind in INTERFACES for name in public_methods(kind)}


def test_no_variant_has_methods_of_its_own():
    """The exception is `write`, which takes a command in the log's internal encoding."""
    for kind in (neumann.Client, neumann.EmbeddedStore, neumann.SharedStore, neumann.sync.Store):
        assert public_methods(kind) - public_methods(neumann.Store) <= {"write"}
