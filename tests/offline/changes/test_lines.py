"""A file of changes keeps exact numbers after a JSON tool has rounded them, and keeps a person's edits.

`change_line` writes one change as a line of JSON, and `read_changes` reads such lines. Beside a value, the
field `exact_numbers` has a note [path, number, text] for each number that a tool could round.
"""

import json

import pytest

from neumann import Row, RowChange
from neumann.errors import BadInput
from neumann.offline.changes.lines import change_line, read_changes

LARGE_ID = 1234567890123456789  # Too large for a double.


def line_of(value):
    """Return the line of a change that deleted a row with this value."""
    row = Row("t", "k", value, revision=1, time_ns=1)
    change = RowChange(
        "t", "k", before=row, after=None, before_expires_ns=None, after_expires_ns=None, cluster_id="cluster"
    )
    return change_line(change)


def through_doubles(line):
    """Parse a line as JavaScript and jq 1.6 do."""

    def double(text):
        number = float(text)
        return int(number) if number.is_integer() else number

    return json.loads(line, parse_int=double, parse_float=double)


def read_old_value(fields):
    """Read a parsed line as a change, and return the `repr` of its old value, which shows the types too."""
    [change] = read_changes([json.dumps(fields).encode()], "file")
    return repr(change.before.value)


@pytest.mark.parametrize(
    "value",
    [LARGE_ID, 5.0, -0.0, 1e300, {"a": [LARGE_ID, LARGE_ID + 1, 2**64 - 1, 0.1]}, {-LARGE_ID: {2.0: 3}}],
)
def test_rounded_numbers_come_back_exactly(value):
    assert read_old_value(through_doubles(line_of(value))) == repr(value)


def test_edits_are_kept_even_if_they_look_like_rounding():
    fields = json.loads(line_of({"id": LARGE_ID, "price": 5.0}))
    fields["before"]["value"] = {"id": int(float(LARGE_ID)), "price": 5}

    assert read_old_value(fields) == repr(fields["before"]["value"])


def test_a_tool_may_round_one_number_and_edit_another():
    fields = through_doubles(line_of({"id": LARGE_ID, "price": 5.0}))
    fields["before"]["value"]["price"] = 7

    assert read_old_value(fields) == repr({"id": LARGE_ID, "price": 7})


def test_a_rounded_number_that_was_moved_is_refused():
    fields = through_doubles(line_of([LARGE_ID, LARGE_ID + 1]))
    del fields["before"]["value"][0]

    with pytest.raises(BadInput):
        read_old_value(fields)


@pytest.mark.parametrize(
    "notes",
    [
        pytest.param(None, id="not a list"),
        pytest.param([1], id="note is not a list"),
        pytest.param([[[[]], 5, "5.0"]], id="list within the path"),
        pytest.param([[[], 5, "null"]], id="text is not a number"),
    ],
)
def test_invalid_notes_are_refused(notes):
    fields = json.loads(line_of(5.0))
    fields["before"]["exact_numbers"] = notes

    with pytest.raises(BadInput):
        read_old_value(fields)
