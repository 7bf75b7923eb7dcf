"""The row about a gap in the archive counts only on a timeline that has that gap behind it."""

import pytest

from neumann.backup.data_directory.adopt import empty_base
from neumann.format import command, gap_row
from neumann.format.gap_row import GapRow
from neumann.format.history import CONTINUED_ALONE, LATEST_BY_OPERATOR, History
from neumann.format.ids import Timeline

HISTORY = empty_base("n1", "h:1", b"s" * 16, 1, b"c" * 16, 7, 1024).history
REVISION = 50
*_, OPEN_GAP = command.decode(gap_row.encode_put(GapRow(40, is_open=True), HISTORY))


def forked(history: History, reason: str) -> History:
    parent = history.timeline
    timeline = Timeline(parent.counter + 1, 8)
    return history.child(history.records[-1]._replace(timeline=timeline, parent=parent, reason=reason))


@pytest.mark.parametrize(
    ("history", "is_open"),
    [
        pytest.param(HISTORY, True, id="its own timeline"),
        pytest.param(forked(HISTORY, CONTINUED_ALONE), True, id="a member has continued alone"),
        pytest.param(forked(HISTORY, LATEST_BY_OPERATOR), False, id="restored from a backup"),
        pytest.param(forked(forked(HISTORY, LATEST_BY_OPERATOR), CONTINUED_ALONE), False, id="both"),
        pytest.param(empty_base("n1", "h:1", b"s" * 16, 1, b"d" * 16, 9, 1024).history, False, id="imported"),
    ],
)
def test_which_timelines_have_the_gap(history: History, is_open: bool) -> None:
    assert gap_row.decode((OPEN_GAP, REVISION, 0), history).is_open is is_open


@pytest.mark.parametrize("packed", [b"\xc1", command.pack_value("text"), command.pack_value({"index": 1})])
def test_a_value_of_a_client_records_no_gap_and_can_be_replaced(packed: bytes) -> None:
    assert gap_row.decode((packed, REVISION, 0), HISTORY) == GapRow(revision=REVISION)
