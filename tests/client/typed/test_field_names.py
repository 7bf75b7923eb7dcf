"""A field whose name is not ASCII is read correctly, wherever msgspec gets that name.

Bug: msgspec took it for the empty name. A typed read gave the field's default, which an update then stored,
and SQL gave the values of a field without a name.

Python caches the UTF-8 form of a string, and that hides the bug. So each case runs in a fresh process, and
has a name of its own that only the code under test passes to C code.
"""

import dataclasses
import subprocess
import sys
from typing import Annotated, TypedDict, TypeVar

import attrs
import msgspec
import pydantic
import pytest

from neumann.client.typed import convert, schema
from neumann.format.command import pack_value, row_key
from neumann.storage.query.columns import all_have_field
from neumann.storage.store.view import View
from tests.support.query_state import rows_of
from tests.support.releases import ROOT

pytestmark = pytest.mark.integration


def copy_of(name):
    """Return an equal string that is another object, as the key of a stored row is."""
    return name.encode().decode()


def dataclass_with(name, **options):
    return dataclasses.make_dataclass("Town", [(name, int, 0)], **options)


def holder_of(annotation):
    return dataclasses.make_dataclass("Holder", [("part", annotation)])


def generic_typed_dict(name):
    class Generic[T](TypedDict("Base", {name: int}, total=False)):
        pass

    return Generic[int]


DIRECT = {
    "dataclass": dataclass_with,
    "slots": lambda name: dataclass_with(name, slots=True),
    "overridden field": lambda name: dataclass_with(name, bases=(dataclass_with(copy_of(name)),)),
    "pydantic dataclass": lambda name: pydantic.dataclasses.dataclass(dataclass_with(name)),
    "pydantic model": lambda name: pydantic.create_model("Town", **{name: (int, 0)}),
    "TypedDict": lambda name: TypedDict("Town", {name: int}, total=False),
    "generic TypedDict": generic_typed_dict,
    "attrs": lambda name: attrs.make_class("Town", {name: attrs.field(default=0)}),
    "struct": lambda name: msgspec.defstruct("Town", [(name, int, 0)]),
    "bound of a TypeVar": lambda name: TypeVar("T", bound=dataclass_with(name)),
    "unhashable annotation": lambda name: Annotated[dataclass_with(name) | None, []],
}
"""Types that have a field with the given name."""
NESTED = {
    "in a dataclass": lambda name: holder_of(dataclass_with(name)),
    "in a struct": lambda name: msgspec.defstruct("Holder", [("part", dataclass_with(name))]),
    "in attrs": lambda name: attrs.make_class("Holder", {"part": attrs.field(type=dataclass_with(name))}),
    "in a dict": lambda name: dict[str, dataclass_with(name)],
}
"""Types whose item "part" has such a field."""


def wrong_typed_reads():
    """Yield each type whose field loses its value, in a whole row or as one field of a model."""
    for number, (label, make) in enumerate((DIRECT | NESTED).items()):
        for is_whole in (True, False):
            name = f"Fläche{number}{is_whole}"
            model = holder_of(make(copy_of(name)))
            stored = {"part": {name: 119}} if label in NESTED else {name: 119}

            if is_whole:
                part = convert.load(model, {"part": stored}).part
            else:
                part = convert.load_field(model, schema.fields(model)["part"], stored, in_pydantic=False)

            if convert.dump_part(part) != stored:
                yield label


def wrong_sql_reads():
    """Yield each decoder of SQL that takes a field without a name for another."""
    count = 300  # The first 100 rows are decoded whole.
    rows = {row_key("t", str(n)): (pack_value({"": n, "Höhe": 10}), 1, 1) for n in range(count)}

    if rows_of(View(rows, (), ()), "SELECT SUM(Höhe) FROM t") != [(10 * count,)]:
        yield "named fields"
    if all_have_field([pack_value({"": 1})], copy_of("Größe")):
        yield "required field"


def test_a_name_that_is_not_ascii_is_read_in_a_fresh_process():
    code = f"import {__name__} as this; print([*this.wrong_typed_reads(), *this.wrong_sql_reads()])"

    finished = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True)

    assert finished.stdout == "[]\n", finished.stderr
