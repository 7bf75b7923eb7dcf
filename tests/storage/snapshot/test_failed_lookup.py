"""An I/O error while reading the symbolic link `latest` is raised, and not taken to mean that it is no link.

`latest` points to the newest published snapshot. `Cluster` writes a node's files on a simulated disk.
"""

import errno

import pytest

from neumann.storage.snapshot.publish import latest, list_published
from tests.sim.disk import SimDisk
from tests.support.histories import Cluster


class UnreadableLinks(SimDisk):
    """A disk on which reading the link `latest` fails while `fails` is set."""

    fails = False

    def read_link(self, path):
        if self.fails and path.endswith("/latest"):
            raise OSError(errno.EIO, "Input/output error", path)
        return super().read_link(path)


@pytest.mark.parametrize("read", [latest, list_published])
def test_an_unreadable_link_is_neither_absent_nor_a_second_snapshot(read):
    disk = UnreadableLinks()
    cluster = Cluster.fresh(disk, "/cluster")
    cluster.snapshot()
    disk.fails = True

    with pytest.raises(OSError) as failure:
        read(disk, cluster.paths.snapshots)
    assert failure.value.errno == errno.EIO
