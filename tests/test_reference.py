"""The generated pages in docs/reference/ match the code, and everything on them has a description.

scripts/_reference.py generates them.
"""

import inspect
import re
from dataclasses import fields
from pathlib import Path

import click
import pytest

import neumann
from neumann.cli.commands import group
from neumann.cli.server import parser
from neumann.config import SECTIONS
from neumann.errors import all_error_classes
from neumann.node.admin.operations import OPERATIONS
from neumann.server import admin
from neumann.server.metrics import METRICS
from neumann.server.routes import routes_of
from scripts import _reference

ROUTE_DECORATOR = re.compile(r"^    @route\(", re.MULTILINE)
ROUTES = list(routes_of(*admin.HANDLERS))


def test_the_pages_are_what_the_code_says() -> None:
    stored = {path: path.read_text() for path in _reference.FOLDER.glob("*.md")}

    assert stored == _reference.pages(), "run scripts/reference"


@pytest.mark.parametrize("cls", [neumann.Store, neumann.Table, neumann.Queue, neumann.Repository])
def test_it_has_the_signature_of_every_method(cls) -> None:
    page = (_reference.FOLDER / "python.md").read_text()
    section = page.partition(f"### `{cls.__name__}`\n")[2].partition("\n#")[0]

    listed = re.findall(r"(?m)^- `(?:await )?(\w+)\(", section)

    assert listed == [name for name in dir(cls) if not name.startswith("_") and callable(getattr(cls, name))]


def test_it_shows_no_default_that_the_call_refuses() -> None:
    """Bug: the page showed `where={}` and `prefix=''` for `delete_all`, which refuses both values."""
    parameters = _reference.shown_signature(neumann.Store.delete_all).parameters

    assert [repr(parameters[name].default) for name in ("where", "prefix")] == ["...", "..."]


def test_it_lists_every_public_class_of_contrib() -> None:
    sources = Path(inspect.getfile(neumann)).parent.glob("contrib/*.py")
    defined = {
        f"neumann.contrib.{path.stem}.{name}"
        for path in sources
        for name in re.findall(r"(?m)^class ([A-Z]\w+)", path.read_text())
    }

    assert set(_reference.python_topics()["Frameworks"]) == defined


def test_it_lists_every_route_that_is_declared() -> None:
    """Count the routes in the sources, because the page would lack a handler class that is not served."""
    folder = Path(inspect.getfile(admin)).parent
    sources = set(folder.glob("*.py")) - {folder / "routes.py"}  # its docstring has an example
    decorated_count = sum(len(ROUTE_DECORATOR.findall(path.read_text())) for path in sources)
    operation_count = sum(bool(operation.route) for operation in OPERATIONS.values())
    assert decorated_count + operation_count == len(ROUTES)
    assert len(ROUTES) > 20

    page = (_reference.FOLDER / "http.md").read_text()
    missing = [route.name for route in ROUTES if f"| `{route.method} {route.plain_path}` |" not in page]
    assert missing == []


@pytest.mark.parametrize("name", sorted(group.commands))
def test_every_option_says_what_it_means(name: str) -> None:
    options = [param for param in group.commands[name].params if isinstance(param, click.Option)]
    assert [option.name for option in options if not option.help] == []


def test_an_error_that_shares_its_code_is_listed() -> None:
    assert "| AccessDenied | `unavailable` |" in (_reference.FOLDER / "errors.md").read_text()


def test_everything_else_says_what_it_means() -> None:
    assert [flag.dest for flag in parser()._actions if not flag.help] == []
    assert [name for name, spec in METRICS.items() if not spec.text] == []
    assert [cls for cls in all_error_classes().values() if not cls.__doc__] == []
    assert [route.name for route in ROUTES if not route.text] == []

    # A final "R" in the text of a configuration key does not count as a description.
    for section in SECTIONS.values():
        assert [key.name for key in fields(section) if not re.sub(r"\bR$", "", key.metadata["text"])] == []
