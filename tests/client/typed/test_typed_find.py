"""A typed `find` returns the same rows as a typed scan that is filtered and sorted in Python.

The node evaluates `find` on the stored values, in which one Python value can have several forms: Decimal(10)
may be stored as "10", "1E+1" or 10. `Standard`, `Validated` and `Model` declare the same fields with each
supported library.
"""

import enum
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Annotated
from uuid import UUID

import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import neumann.sync
from neumann.errors import BadInput

Level = enum.IntEnum("Level", "LOW HIGH")
NOON = datetime(2026, 1, 2, 12, tzinfo=UTC)
NO_ID = UUID(int=0)


@dataclass
class Standard:
    at: datetime = NOON
    day: date = date.min
    total: Decimal = Decimal(9)
    level: Level = Level.LOW
    id: UUID = NO_ID
    weight: float = 1.0
    note: str | None = None


@pydantic.dataclasses.dataclass
class Validated(Standard):
    total: Decimal = pydantic.Field(Decimal(9), validation_alias="price")


class Model(pydantic.BaseModel):
    at: pydantic.AwareDatetime = NOON
    day: date = date.min
    total: Decimal = pydantic.Field(Decimal(9), validation_alias=pydantic.AliasChoices("price", "total"))
    level: Level = Level.LOW
    id: UUID = NO_ID
    weight: float = 1.0
    note: str | None = None


# The forms in which each field may be stored. "price" is an alias of "total" in the pydantic classes.
STORED_FORMS = {
    "at": ["2026-01-02T17:00:00+05:00", "2026-01-02T12:00:00.5Z", "2026-01-02T11:00:00-02:00"],
    "day": ["0999-01-01", "2026-01-02"],
    "total": ["9.00", "10", "1E+1", 10, "-0.5"],
    "price": ["9", "11"],
    "level": [1, 2],
    "id": [str(UUID(int=10)), str(UUID(int=10)).upper(), UUID(int=11).hex],
    "weight": [1, -0.0, 0, 2.5],
    "note": [None, "", "a"],
}
ROWS = st.fixed_dictionaries(
    {}, optional={name: st.sampled_from(values) for name, values in STORED_FORMS.items()}
)
SORTABLE = ["at", "day", "total", "level", "id", "weight"]


@pytest.fixture(scope="module")
def db(tmp_path_factory):
    with neumann.sync.open(tmp_path_factory.mktemp("db")) as store:
        yield store


@pytest.mark.integration
@settings(max_examples=100, derandomize=True, deadline=None)
@given(data=st.data(), model=st.sampled_from([Standard, Validated, Model]), reverse=st.booleans())
def test_find_and_count_agree_with_a_scan(db, data, model, reverse):
    db.batch([neumann.Put("rows", key, data.draw(ROWS)) for key in "abcdefgh"])
    table = db.table("rows", model)
    rows = list(table.scan())

    def draw_existing_value(name):
        return getattr(rows[data.draw(st.integers(0, len(rows) - 1))].value, name)

    # Filter by up to two fields.
    filtered_fields = data.draw(st.lists(st.sampled_from([*SORTABLE, "note"]), max_size=2))
    where = {name: draw_existing_value(name) for name in filtered_fields}
    expected = [row for row in rows if all(getattr(row.value, name) == where[name] for name in where)]
    assert table.count(where) == len(expected)

    # Choose an order and its bounds.
    order_by = data.draw(st.sampled_from([None, *SORTABLE]))
    options = {"order_by": order_by, "reverse": reverse}
    if order_by:
        expected.sort(key=lambda row: getattr(row.value, order_by))
        if data.draw(st.booleans()):
            options["start"] = draw_existing_value(order_by)
            expected = [row for row in expected if getattr(row.value, order_by) >= options["start"]]
        if data.draw(st.booleans()):
            options["stop"] = draw_existing_value(order_by)
            expected = [row for row in expected if getattr(row.value, order_by) < options["stop"]]
    if reverse:
        expected.reverse()

    # Read the first two rows, and then the rest.
    page = list(table.find(where, limit=2, **options))
    assert page == expected[:2]
    if page:
        assert list(table.find(where, after=page[-1], **options)) == expected[2:]


@pytest.mark.parametrize(
    "kind",
    [
        pytest.param(timedelta, id="timedelta"),
        pytest.param(Decimal | str, id="ambiguous union"),
        pytest.param(
            Annotated[datetime, pydantic.PlainSerializer(lambda at: at.timestamp())] | None,
            id="custom serializer",
        ),
        pytest.param(Annotated[int, pydantic.Field(exclude=True)], id="excluded field"),
        pytest.param(
            Annotated[int, pydantic.Field(validation_alias=pydantic.AliasPath("old", 0))], id="nested alias"
        ),
    ],
)
def test_a_field_that_the_node_would_compare_wrongly_is_refused(db, kind):
    with pytest.raises(BadInput):
        db.table("rows", pydantic.create_model("Model", part=kind)).count({"part": None})


class Imported(pydantic.BaseModel):
    is_banned: bool = False
    team: int = 0
    weight: float | None = None
    either: int | str = 0


def test_booleans_and_numbers_are_found_in_the_forms_that_pydantic_reads(db):
    forms = {
        "is_banned": [True, False, 1, 0, 1.0, "yes", "False", "0", b"on"],
        "team": [7, "7", " 7 ", "7.0", "1_0", 10, True, 1, b"7", str(2**63 + 1), 2**63],
        "weight": [2.5, "2.5", "25e-1", "inf", 1, True, None],
        "either": [7, "7"],
    }

    for name, values in forms.items():
        db.batch([neumann.Put(name, f"{n:02}", {name: value}) for n, value in enumerate(values)])
        table = db.table(name, Imported)
        rows = list(table.scan())

        for value in (getattr(row.value, name) for row in rows):
            expected = [row for row in rows if getattr(row.value, name) == value]
            assert list(table.find({name: value})) == expected
            assert table.count({name: value}) == len(expected)

    teams = [row.value.team for row in db.table("team", Imported).find(order_by="team")]
    assert teams == sorted(teams)


Lowered = Annotated[str, pydantic.StringConstraints(to_lower=True, strip_whitespace=True, min_length=3)]


@pytest.mark.parametrize(
    ("kind", "config"),
    [
        pytest.param(Lowered, {}, id="lower case"),
        pytest.param(Lowered | None, {}, id="optional"),
        pytest.param(Annotated[str, pydantic.StringConstraints(to_upper=True)], {}, id="upper case"),
        pytest.param(str, {"str_to_lower": True, "str_strip_whitespace": True}, id="set by the model"),
        pytest.param(
            Annotated[str, pydantic.StringConstraints(to_lower=False)],
            {"str_to_lower": True},
            id="field overrides the model",
        ),
    ],
)
def test_a_condition_is_normalized_as_its_field_is(db, kind, config):
    model = pydantic.create_model("User", __config__=config, email=kind)
    users = db.table("users", model)
    users.put("ann", model(email=" Ann@Example.org "))

    assert users.count({"email": " Ann@Example.org "}) == 1
    assert users.count({"email": "a"}) == 0
