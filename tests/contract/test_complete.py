"""The contract is complete: a `@covers` mark in this package names each public method of the store's API.

If you have added a method, write a test for it here, and mark that test with `@covers("Class.method")`.
"""

import importlib
import inspect
from pathlib import Path

import neumann
import neumann.sync
from tests.contract.driver import INTERFACES


def public_methods(cls):
    return {name for name, _ in inspect.getmembers(cls, callable) if not name.startswith("_")}


def covered_methods():
    """Return the names in the `@covers` marks of all tests of this package."""
    covered = set()
    for path in Path(__file__).parent.glob("test_*.py"):
        module = importlib.import_module(f"{__package__}.{path.stem}")
        for _, test in inspect.getmembers(module, inspect.isfunction):
            for mark in getattr(test, "pytestmark", ()):
                if mark.name == "covers":
                    covered.update(mark.args)
    return covered


def test_every_public_method_has_a_test():
    public = {f"{cls.__name__}.{name}" for cls in INTERFACES for name in public_methods(cls)}

    assert covered_methods() == public


def test_no_variant_has_methods_of_its_own():
    """The exception is `write`, which takes a command in the log's internal encoding."""
    for cls in (neumann.Client, neumann.EmbeddedStore, neumann.SharedStore, neumann.sync.Store):
        assert public_methods(cls) - public_methods(neumann.Store) <= {"write"}
