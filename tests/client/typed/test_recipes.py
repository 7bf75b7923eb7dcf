"""Each recipe of "Changing a model" in docs/guides/typed-tables.md works during a rolling deployment.

A recipe is a list of steps: releases of an application, and backfills. While a release is deployed, its
workers and those of the release before write the same rows in turn. Every row holds an *item* with a number,
which each release stores in its own way. The models are frozen, so a worker must replace what it changes.
"""

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from itertools import count
from pathlib import PurePath
from typing import Annotated, Any, Literal
from uuid import UUID, uuid4

import pydantic
import pytest

import neumann.sync


@dataclass
class Release:
    """One version of the application.

    Attributes:
        fields: The item's fields, each as its type, or as its type and default.
        write: Returns the fields that the release sets for a number.
        read: Returns the number of an item.
    """

    fields: dict[str, object]
    write: Callable[[int], dict] = lambda number: {"n": number}
    read: Callable[[object], int] = lambda item: item.n
    keep_unknown: bool = True


@dataclass
class Backfill:
    """A rewrite of every row by the latest release. `changes` returns the new fields of an item."""

    changes: Callable[[object], dict] = lambda item: {}


OldState = Enum("OldState", {"open": "open"})
State = Enum("State", {"open": "open", "held": "held"})
OPTIONAL = (int | None, None)


def write_both(number):
    return {"n": number, "m": number}


def read_renamed(item):
    return item.m


def adding_a_member(old_type, old_member, new_type, kept_member, new_member):
    return [
        Release({"n": int, "state": (old_type, old_member)}),
        Release({"n": int, "state": (new_type, kept_member)}),
        Release({"n": int, "state": (new_type, kept_member)}, lambda n: {"n": n, "state": new_member}),
    ]


RECIPES = {
    "add a field": [
        Release({"n": int}),
        Release({"n": int, "m": OPTIONAL}),
        Release({"n": int, "m": OPTIONAL}, write_both),
    ],
    "add a member to an enum": adding_a_member(OldState, OldState.open, State, State.open, State.held),
    "add a member to a Literal": adding_a_member(Literal["a"], "a", Literal["a", "b"], "a", "b"),
    "change a type": [
        Release({"n": int}),
        Release({"n": int | str}, read=lambda item: int(item.n)),
        Release({"n": int | str}, lambda n: {"n": str(n)}, lambda item: int(item.n)),
        Backfill(lambda item: {"n": str(item.n)}),
        Release({"n": str}, lambda n: {"n": str(n)}, lambda item: int(item.n)),
    ],
    "remove a field": [
        Release({"n": int, "m": int}, write_both, lambda item: item.n),
        Release({"n": int, "m": (int, 0)}),
        Release({"n": int}, keep_unknown=False),
        Backfill(),
        Release({"n": int}),
    ],
    "rename a field": [
        Release({"n": int}),
        Release({"n": int, "m": OPTIONAL}),
        Release({"n": int, "m": OPTIONAL}, write_both),
        Backfill(lambda item: {"m": item.n}),
        Release({"n": int, "m": OPTIONAL}, write_both, read_renamed),
        Release({"n": (int, 0), "m": OPTIONAL}, lambda n: {"m": n}, read_renamed),
        Release({"m": OPTIONAL}, lambda n: {"m": n}, read_renamed, keep_unknown=False),
        Backfill(),
        Release({"m": OPTIONAL}, lambda n: {"m": n}, read_renamed),
    ],
}

# For each place of the item in a row: the type of the field that holds it, how to wrap it, and how to get it.
PLACES = {
    "row": None,
    "field": (lambda cls: cls, lambda item: item, lambda held: held),
    "list": (lambda cls: list[cls], lambda item: [item], lambda held: held[0]),
    "map": (lambda cls: dict[str, cls], lambda item: {"k": item}, lambda held: held["k"]),
}


def frozen_model(library, fields):
    """Define a model. A default that is callable is a default factory."""
    declare = field if library == "dataclass" else pydantic.Field
    declared = {}
    for name, spec in fields.items():
        annotation, *default = spec if isinstance(spec, tuple) else (spec,)
        options = {"default_factory" if callable(value) else "default": value for value in default}
        declared[name] = annotation, declare(**options)

    if library == "dataclass":
        return dataclasses.make_dataclass("Model", [(n, *spec) for n, spec in declared.items()], frozen=True)
    return pydantic.create_model("Model", __config__=pydantic.ConfigDict(frozen=True), **declared)


class Worker:
    """Reads and writes the items of one table as a release does."""

    def __init__(self, db, table, release, library, place):
        self.release = release
        self._item_class = frozen_model(library, release.fields)
        if PLACES[place] is None:
            model = self._item_class
            self._row_of = self._item_of = lambda item: item
        else:
            annotate, wrap, unwrap = PLACES[place]
            model = frozen_model(library, {"held": annotate(self._item_class)})
            self._row_of = lambda item: model(held=wrap(item))
            self._item_of = lambda row: unwrap(row.held)
        self._table = db.table(table, model, keep_unknown=release.keep_unknown)

    def create(self, key, number):
        self._table.put(key, self._row_of(self._item_class(**self.release.write(number))))

    def change(self, key, changes):
        """Replace the item with a copy that has the fields `changes(item)`."""
        self._table.update(key, partial(self._changed, changes), keep_expiry=True)

    def backfill(self, changes):
        """Change every item as `change` does."""
        self._table.update_all(partial(self._changed, changes))

    def rewrite_all(self):
        """Write back the very objects that were read."""
        self._table.update_all(lambda row: row)

    def _changed(self, changes, row):
        item = self._item_of(row)
        return self._row_of(self._item_class(**vars(item) | changes(item)))

    def items(self):
        return {row.key: self._item_of(row.value) for row in self._table.scan()}

    def numbers(self):
        return {key: self.release.read(item) for key, item in self.items().items()}


@pytest.fixture(scope="module")
def db(tmp_path_factory):
    with neumann.sync.open(tmp_path_factory.mktemp("store")) as db:
        yield db


@pytest.mark.integration
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("library", ["dataclass", "pydantic"])
@pytest.mark.parametrize("recipe", RECIPES)
def test_old_and_new_workers_share_the_rows(db, recipe, library, place):
    """Bug: an old worker could not replace an item of a list that had a new field, although it was unset."""
    table = uuid4().hex
    numbers = count(1)
    first, *steps = RECIPES[recipe]
    old = Worker(db, table, first, library, place)
    expected = {"shared": 0, "untouched": 0}
    for key in expected:
        old.create(key, 0)

    for step in steps:
        if isinstance(step, Backfill):
            old.backfill(step.changes)
            continue

        # Each worker creates a row, and changes the one that the other has just written.
        new = Worker(db, table, step, library, place)
        for worker in (new, old, new):
            number = next(numbers)
            expected |= {"shared": number, f"row {number}": number}
            worker.create(f"row {number}", number)
            worker.change("shared", lambda _, fields=worker.release.write(number): fields)  # noqa: B008

            assert old.numbers() == expected
            assert new.numbers() == expected
        old = new


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("library", ["dataclass", "pydantic"])
def test_a_backfill_stores_a_generated_default_that_old_workers_keep(db, library, place):
    table = uuid4().hex
    old = Worker(db, table, Release({"n": int}), library, place)
    new = Worker(db, table, Release({"n": int, "token": (UUID, uuid4)}), library, place)
    old.create("ann", 1)

    new.backfill(lambda item: {})
    backfilled = new.items()
    old.change("ann", lambda item: {})

    assert new.items() == backfilled


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("library", ["dataclass", "pydantic"])
def test_a_backfill_stores_a_constant_default(db, library, place):
    """Bug: a dataclass that was read and written back unchanged did not store it, so SQL stayed refused."""
    table = uuid4().hex
    Worker(db, table, Release({"n": int}), library, place).create("ann", 1)
    new = Worker(db, table, Release({"n": int, "m": (int, 7)}), library, place)

    new.rewrite_all()

    without_default = Worker(db, table, Release({"n": int, "m": int}, read=read_renamed), library, place)
    assert without_default.numbers() == {"ann": 7}


@pytest.mark.parametrize(
    ("annotation", "default"),
    [
        pytest.param(str, None, id="is-not-readable"),
        pytest.param(PurePath, PurePath("/"), id="is-not-storable"),
        pytest.param(str, OldState.open, id="comes-back-changed"),
        pytest.param(tuple[str, ...], (OldState.open,), id="an-item-comes-back-changed"),
        pytest.param(Any, OldState.open, id="comes-back-in-its-plain-form"),
        pytest.param(float, 2**63 - 1, id="comes-back-rounded"),
    ],
)
def test_an_update_leaves_out_a_default_that_does_not_fit(db, annotation, default):
    """Bug: `update` tried to store the default of `note: str = None`, and so refused every old row.

    It also refused `limit: float = sys.maxsize`, and turned an enum in a field of the type `Any` into text.
    """
    table = uuid4().hex
    db.put(table, "ann", {"n": 1})
    model = dataclasses.make_dataclass("Item", [("n", int), ("note", annotation, default), ("m", int, 7)])

    def count_up(item):
        item.n += 1
        return item

    db.table(table, model).update("ann", count_up)

    assert db.get(table, "ann").value == {"n": 2, "m": 7}


@pytest.mark.parametrize(("annotation", "default"), [(list[int], frozenset({1, 2})), (set[int], (2, 1))])
def test_an_update_stores_a_default_that_is_another_kind_of_collection(db, annotation, default):
    table = uuid4().hex
    db.put(table, "ann", {"n": 1})
    model = dataclasses.make_dataclass("Item", [("n", int), ("tags", annotation, default)])

    db.table(table, model).update("ann", lambda item: item)

    assert sorted(db.get(table, "ann").value["tags"]) == [1, 2]


@dataclass
class Box[T]:
    n: int
    item: T = None


@dataclass
class Shelf:
    box: Box[int]


def test_an_update_leaves_out_the_default_of_a_type_parameter(db):
    """Bug: `update` stored None for `Box[int].item`, could not read it back, and so refused the row."""
    table = uuid4().hex
    db.put(table, "ann", {"box": {"n": 1}})

    def count_up(shelf):
        shelf.box.n += 1
        return shelf

    db.table(table, Shelf).update("ann", count_up)

    assert db.get(table, "ann").value == {"box": {"n": 2}}


@pytest.mark.parametrize("place", PLACES)
def test_an_alias_renames_a_field_once_the_old_workers_have_stopped(db, place):
    table = uuid4().hex
    old = Worker(db, table, Release({"n": int}), "pydantic", place)
    old.create("changed", 1)
    old.create("untouched", 2)

    renamed = Annotated[int, pydantic.Field(validation_alias=pydantic.AliasChoices("m", "n"))]
    new = Worker(db, table, Release({"m": renamed}, read=read_renamed), "pydantic", place)
    new.change("changed", lambda item: {"m": item.m + 10})

    assert new.numbers() == {"changed": 11, "untouched": 2}
