"""A failed lookup is not taken for a file that is no link."""

import errno

import pytest

from neumann.storage.snapshot.publish import latest, list_published
from tests.sim.disk import SimDisk
from tests.support.histories import Cluster


class UnreadableLinks(SimDisk):
    fails = False

    def read_link(self, path):
        if self.fails and path.endswith("/latest"):
            raise OSError(errno.EIO, "Input/output error", path)
        return super().read_link(path)


@pytest.mark.parametrize("read", [latest, list_published])
def test_an_unreadable_link_is_neither_absent_nor_a_second_snapshot(read):
    cluster = Cluster.fresh(disk := UnreadableLinks(), "/cluster")
    cluster.snapshot()
    disk.fails = True
    with pytest.raises(OSError) as failure:
        read(disk, cluster.paths.snapshots)
    assert failure.value.errno == errno.EIO
