"""The sort keys of `find` compare as their values do, and no stored value makes them raise.

A *sort key* is the bytes by which a field's value is ordered. Its kind says how to read the stored value: as
it is (PLAIN), or as the text of a DECIMAL or a DATETIME. A row's *position* combines the sort keys of its
fields with its key. A query's *text equality* is a text that every matching row contains.
"""

from datetime import timedelta, timezone

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from neumann.errors import BadInput
from neumann.format.command import pack_value
from neumann.format.find import Field, key_at, make_query, position_of
from neumann.format.sort_keys import DATETIME, DECIMAL, KINDS, PLAIN, sort_key

NUMBERS = st.integers(-(2**63), 2**64 - 1) | st.floats(allow_nan=False)
ZONES = st.integers(-23, 23).map(lambda hours: timezone(timedelta(hours=hours)))


def check_order(kind, values, to_stored):
    """Check for each pair of values that the sort keys of their stored forms have the same order."""
    for left in values:
        for right in values:
            left_key = sort_key(kind, to_stored(left))
            right_key = sort_key(kind, to_stored(right))
            assert (left_key < right_key) == (left < right)


@pytest.mark.integration
@given(st.lists(NUMBERS) | st.lists(st.text()) | st.lists(st.binary()))
@example([2**63, 2**63 + 1, 2.0**63, -(2**62) - 1, -(2**62), 0, -0.0])
def test_plain_values(values):
    check_order(PLAIN, values, lambda value: value)


@pytest.mark.integration
@given(st.lists(st.decimals(allow_nan=False), max_size=6))
def test_decimals(values):
    check_order(DECIMAL, values, str)


@pytest.mark.integration
@given(st.lists(st.datetimes(timezones=ZONES), max_size=6) | st.lists(st.datetimes(), max_size=6))
def test_datetimes(values):
    check_order(DATETIME, values, lambda value: value.isoformat())


@given(st.binary() | (st.text() | NUMBERS).map(lambda value: pack_value({"a": value})))
@example(pack_value({"a": "1e99999999999999999999"}))
@example(pack_value({"a": "sNaN"}))
@example(pack_value({"a": "0001-01-01T00:00:00+23:00"}))
def test_any_row_has_a_position(packed):
    field_of_each_kind = [Field(("a",), kind) for kind in KINDS]

    position = position_of(field_of_each_kind, "key", packed)

    assert key_at(position) == "key"


def test_the_first_stored_name_wins_and_the_default_comes_last():
    field = Field(("price", "cost"), DECIMAL).with_default("1.0")
    query = make_query("t", {"price": "1.00"}, field_of=lambda _: field)

    def matches(value):
        return query.matches("key", pack_value(value))

    assert matches({}), "the default applies"
    assert matches({"cost": 1}), "the second name applies"
    assert not matches({"price": "2", "cost": 1}), "the first name wins"
    assert not matches({"price": "one"})
    assert not matches(None)


SCALARS = st.none() | st.booleans() | NUMBERS | st.text("a\0\xff") | st.binary(max_size=3)


@pytest.mark.integration
@given(st.dictionaries(st.sampled_from("abc"), SCALARS), st.sampled_from([None, "d"]))
def test_the_text_equality_of_a_query_holds_for_its_rows(where, order_by):
    query = make_query("t", where, order_by=order_by)
    equality = query.text_equality()

    assert bool(equality) == any(value and isinstance(value, str) for value in where.values())
    if equality:
        assert equality.text in pack_value(where)
        equal_fields = query.fields[: equality.field_count]
        assert equality.prefix == b"".join(field.sort_key_in(where) for field in equal_fields)


def test_a_default_is_not_searched_for_because_rows_need_not_contain_it():
    field = Field(("status",)).with_default("new")
    assert make_query("t", {"status": "new"}, field_of=lambda _: field).text_equality() is None


def test_too_many_fields_are_refused_before_any_is_encoded():
    where = {str(number): None for number in range(50_000)}

    with pytest.raises(BadInput):
        make_query("t", where, field_of=pytest.fail)
