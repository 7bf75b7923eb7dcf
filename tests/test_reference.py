"""docs/reference/ matches the code, and the code describes everything on its pages."""

from __future__ import annotations

import inspect
import re
from dataclasses import fields
from pathlib import Path

import click
import pytest

from neumann.cli.commands import group
from neumann.cli.server import parser
from neumann.config import SECTIONS
from neumann.errors import all_error_classes
from neumann.node.admin.operations import OPERATIONS
from neumann.server import admin
from neumann.server.metrics import METRICS
from neumann.server.routes import routes_of
from scripts import _reference

DECLARED = re.compile(r"^    @route\(", re.MULTILINE)
ROUTES = list(routes_of(*admin.HANDLERS))


def test_the_pages_are_what_the_code_says() -> None:
    stored = {path: path.read_text() for path in _reference.FOLDER.iterdir()}
    del stored[_reference.FOLDER / "edge-cases.md"]  # the only page that is not generated
    assert stored == _reference.pages(), "run scripts/reference"


def test_it_lists_every_route_that_is_declared() -> None:
    """Found in the sources: a handler class that is not served would be missing on the page."""
    folder = Path(inspect.getfile(admin)).parent
    sources = set(folder.glob("*.py")) - {folder / "routes.py"}  # its docstring has an example
    derived = sum(bool(operation.route) for operation in OPERATIONS.values())
    assert sum(len(DECLARED.findall(path.read_text())) for path in sources) + derived == len(ROUTES) > 20
    page = (_reference.FOLDER / "http.md").read_text()
    assert [route.name for route in ROUTES if f"| `{route.method} {route.plain_path}` |" not in page] == []


@pytest.mark.parametrize("name", sorted(group.commands))
def test_every_option_says_what_it_means(name: str) -> None:
    options = [p for p in group.commands[name].params if isinstance(p, click.Option)]
    assert [option.name for option in options if not option.help] == []


def test_an_error_that_shares_its_code_is_listed() -> None:
    assert "| AccessDenied | `unavailable` |" in (_reference.FOLDER / "errors.md").read_text()


def test_everything_else_says_what_it_means() -> None:
    assert [a.dest for a in parser()._actions if not a.help] == []
    assert [name for name, spec in METRICS.items() if not spec.text] == []
    assert [cls for cls in all_error_classes().values() if not cls.__doc__] == []
    assert [route.name for route in ROUTES if not route.text] == []
    for made in SECTIONS.values():
        assert [key.name for key in fields(made) if not re.sub(r"\bR$", "", key.metadata["text"])] == []
