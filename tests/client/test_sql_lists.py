"""A list after IN in a template has the same answer, and reads the same rows, as a list that is written out.

Bug: such a list was refused, and the advised `json_each` found no key for a number.
"""

import random
from collections.abc import Callable
from dataclasses import make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from string.templatelib import Template
from typing import NamedTuple
from uuid import UUID

import pytest

from neumann.client.sql_params import sql_and_params
from neumann.client.typed import convert
from neumann.errors import BadInput
from neumann.format.find import Field
from neumann.storage.query.lookup import IndexCopy
from tests.storage.query.counting import Counting
from tests.storage.query.written import fields_of, written_by
from tests.support.query_state import index_of, run_with

ROWS = 300
"""An index is used only for a small share of the rows."""
START = datetime(2026, 1, 1, tzinfo=UTC)


class Type(NamedTuple):
    """A field's type and its index, the value of the row with some number, and the SQL literal of a value."""

    cls: type
    indexed: Field | str
    value_of: Callable
    literal_of: Callable = lambda value: f"'{value}'"


TYPES = [
    Type(int, Field(("x",), "number"), int, str),
    Type(float, Field(("x",), "number"), lambda n: n / 4, str),
    Type(Decimal, Field(("x",), "number"), lambda n: Decimal(n * 25).scaleb(-2), str),
    Type(str, "x", lambda n: f"name {n}"),
    Type(bytes, "x", lambda n: n.to_bytes(2), lambda value: f"x'{value.hex()}'"),
    Type(UUID, Field(("x",), "uuid"), lambda n: UUID(int=n)),
    Type(date, "x", lambda n: START.date() + timedelta(days=n)),
    Type(datetime, "x", lambda n: START + timedelta(hours=n), lambda value: f"'{value:%Y-%m-%dT%H:%M:%SZ}'"),
    Type(timedelta, "x", lambda n: timedelta(minutes=n), lambda value: str(value.total_seconds())),
]
CONTAINERS = [list, tuple, set, frozenset, lambda items: dict.fromkeys(items).keys()]


def outcome_of(view, statement, **options):
    """Return the rows or the refusal of a statement, the number of scanned rows, and that of lookups."""
    counting = Counting(view)
    try:
        answer = run_with(counting, *sql_and_params(statement, ()), **options).rows
    except BadInput as error:
        answer = error.code
    return answer, counting.rows, counting.points


def statements(rng, column, operator, items, literal_of):
    """Return a template with a list of these items, and the same statement with a literal list."""
    values = rng.choice(CONTAINERS)(items)
    select = f"SELECT key FROM t WHERE {column} {operator} "
    literals = ", ".join("NULL" if value is None else literal_of(value) for value in values)
    return Template(select) + rng.choice([t"{values}", t"({values})"]), f"{select}({literals})"


@pytest.mark.integration
@pytest.mark.parametrize("model", ["own model", "recorded model", "no model"])
@pytest.mark.parametrize("type_", TYPES, ids=lambda type_: type_.cls.__name__)
def test_a_list_is_like_the_literal_list(type_, model):
    rng = random.Random(f"{type_.cls.__name__}, {model}")
    Row = make_dataclass("Row", [("x", type_.cls)])
    rows = {str(n): convert.dump(Row(type_.value_of(n))) for n in range(ROWS)}
    view = written_by({"t": [Row]} if model == "recorded model" else {}, t=rows)
    own = {"models": {"t": ["x"]}, "modeled": {"t": fields_of(Row)}} if model == "own model" else {}
    index = IndexCopy("t", index_of(view, "t", type_.indexed), [])

    for indexes in ([], [index]):
        for operator, length in [("IN", 0), ("IN", 1), ("IN", 3), ("NOT IN", 0), ("NOT IN", 3)]:
            numbers = rng.sample(range(ROWS), length)
            items = [type_.value_of(n) for n in numbers]
            if operator == "IN":
                items += rng.choice([[], [None], [type_.value_of(ROWS)]])  # These match no row.
            template, literal = statements(rng, "x", operator, items, type_.literal_of)

            outcome = outcome_of(view, template, indexes=indexes, **own)

            assert outcome == outcome_of(view, literal, indexes=indexes, **own), literal
            if model != "no model":
                selected = {n for n in range(ROWS) if (n in numbers) == (operator == "IN")}
                assert {int(key) for (key,) in outcome[0]} == selected, literal


@pytest.mark.parametrize("ids", [[7, 9], ["7", "9"], range(7, 10, 2)], ids=str)
def test_a_list_of_ids_uses_the_keys_or_an_index(ids):
    Row = make_dataclass("Row", [("customer", str)])
    view = written_by({"t": [Row]}, t={str(n): Row(str(n)) for n in range(10 * ROWS)})
    indexes = [IndexCopy("t", index_of(view, "t", "customer"), [])]

    for template in (t"SELECT key FROM t WHERE key IN {ids}", t"SELECT key FROM t WHERE customer IN ({ids})"):
        rows, scanned, _ = outcome_of(view, template, indexes=indexes)

        assert rows == [("7",), ("9",)]
        assert scanned < ROWS


@pytest.mark.parametrize("params", [[[7, 9]], {"ids": (7, 9)}], ids=["by position", "by name"])
def test_a_list_for_a_plain_string_is_pointed_to_a_template(params):
    with pytest.raises(BadInput, match=r't"... WHERE key IN \{values\}"'):
        sql_and_params("SELECT key FROM t WHERE key IN (?)", params)


class Column:
    """Like a pandas Series or a NumPy array, it is iterable and has `tolist`, but is no sequence."""

    def __iter__(self):
        return iter(self.tolist())

    def tolist(self):
        return [7, 9]


def test_a_column_is_pointed_to_tolist():
    """Bug: the advice was to pass a list, but `list(column)` may have NumPy scalars, which are refused."""
    with pytest.raises(BadInput, match=r"\.tolist\(\)"):
        sql_and_params(t"SELECT key FROM t WHERE key IN {Column()}", ())
    with pytest.raises(BadInput, match=r"IN \{values\.tolist\(\)\}"):
        sql_and_params("SELECT key FROM t WHERE key IN (?)", [Column()])
