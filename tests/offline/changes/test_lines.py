"""Files of changes that a tool has rounded, or that a person has edited."""

import json

import pytest

from neumann import Row, RowChange
from neumann.errors import BadInput
from neumann.offline.changes.lines import change_line, read_changes

ID = 1234567890123456789


def line_of(value):
    return change_line(RowChange("t", "k", Row("t", "k", value, 1, 1), None, None, None, "cluster"))


def through_doubles(line):
    """Parse a line as JavaScript and jq 1.6 do."""

    def double(text):
        number = float(text)
        return int(number) if number.is_integer() else number

    return json.loads(line, parse_int=double, parse_float=double)


def value_in(fields):
    [change] = read_changes([json.dumps(fields).encode()], "file")
    return repr(change.before.value)


@pytest.mark.parametrize(
    "value", [ID, 5.0, -0.0, 1e300, {"a": [ID, ID + 1, 2**64 - 1, 0.1]}, {-ID: {2.0: 3}}]
)
def test_rounded_numbers_come_back_exactly(value):
    assert value_in(through_doubles(line_of(value))) == repr(value)


def test_edits_are_kept_even_if_they_look_like_rounding():
    fields = json.loads(line_of({"id": ID, "price": 5.0}))
    fields["before"]["value"] = {"id": int(float(ID)), "price": 5}
    assert value_in(fields) == repr(fields["before"]["value"])


def test_a_tool_may_round_one_number_and_edit_another():
    fields = through_doubles(line_of({"id": ID, "price": 5.0}))
    fields["before"]["value"]["price"] = 7
    assert value_in(fields) == repr({"id": ID, "price": 7})


def test_a_rounded_number_that_was_moved_is_refused():
    fields = through_doubles(line_of([ID, ID + 1]))
    del fields["before"]["value"][0]
    with pytest.raises(BadInput):
        value_in(fields)


@pytest.mark.parametrize("notes", [None, [1], [[[[]], 5, "5.0"]], [[[], 5, "null"]]])
def test_invalid_notes_are_refused(notes):
    fields = json.loads(line_of(5.0))
    fields["before"]["exact_numbers"] = notes
    with pytest.raises(BadInput):
        value_in(fields)
