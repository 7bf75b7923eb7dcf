"""`wal-push --entries` archives exactly the node's segments that have entries of a lost range."""

import pytest

from neumann.backends.router import Backends
from neumann.backup.lost_log import LostRange
from neumann.backup.refill import refill
from neumann.errors import NotFound
from tests.sim.disk import SimDisk
from tests.support.pushing import ARCHIVE, contents, make_node, push_to


@pytest.fixture
def node():
    """A node whose three segments have the entries 1-3, 4-6 and 7-9. Its archive has lost all of them."""
    disk = SimDisk()
    disk.make_dirs(ARCHIVE)
    node = make_node(disk, segments=3)
    push_to(disk, node.history_path)
    return node


def refill_entries(node, first_index, last_index):
    lost = LostRange(node.cluster.manifest.history.timeline, first_index, last_index)
    refill(Backends(node.disk), node.cluster.paths.wal, lost, ARCHIVE)


def archived_segments(node):
    """Return the positions of the node's segments that the archive has."""
    archived = contents(node.disk)
    return [position for position, path in enumerate(node.segments) if path.rpartition("/")[2] in archived]


@pytest.mark.parametrize(
    ("first_index", "last_index", "expected"),
    [
        pytest.param(4, 6, [1], id="one whole segment"),
        pytest.param(4, 7, [1, 2], id="ends at the first entry of a segment"),
        pytest.param(3, 6, [0, 1], id="begins at the last entry of a segment"),
        pytest.param(4, 4, [1], id="only the first entry of a segment"),
    ],
)
def test_each_segment_with_a_lost_entry_is_pushed_and_no_other(node, first_index, last_index, expected):
    refill_entries(node, first_index, last_index)

    assert archived_segments(node) == expected


def test_a_segment_that_the_node_lacks_is_reported_after_the_others_are_pushed(node):
    node.disk.unlink(node.segments[1])

    with pytest.raises(NotFound, match=":4-6"):
        refill_entries(node, 1, 9)

    assert archived_segments(node) == [0, 2]
