"""The runbook's procedure for a full disk works on three nodes whose file systems really run short.

A node refuses writes, even deletes, while it has less free space than its reserve. The procedure lowers the
reserve, deletes rows, compacts, and restores the reserve. A `Site` runs the runbook's commands, and collects
output that differs from the page in `site.problems`.
"""

import os
import shutil
import subprocess
import tomllib
from contextlib import ExitStack

import pytest

import neumann.sync
from neumann.config import StoreConfig
from neumann.errors import DiskFull
from tests.support.cluster import ONE_LEADER, Cluster, must
from tests.support.open_files import deleted_table_files
from tests.support.pages import DOCS, blocks
from tests.support.polling import wait_until
from tests.support.site import Site, dialogue

pytestmark = pytest.mark.integration
SECTION = "A disk is full"
RESERVE = StoreConfig().disk_free_bytes_min
USABLE_BYTES = 96 << 20
"""Less than the rows take, so that nothing but their deletion ends the refusal. More than the log that
watches keep, which is `watch_bytes_max` rounded up to whole segments."""


@pytest.fixture
def site(tmp_path):
    """Three nodes that have not started, each with a tmpfs of 1 GiB as its data directory."""
    site = Site(tmp_path, DOCS / "runbook.md", {})
    site.cluster = Cluster(tmp_path, sections=ONE_LEADER)  # An election would interrupt `compact`.
    with ExitStack() as cleanup:
        for node in site.cluster.members:
            mount = ["mount", "-t", "tmpfs", "-o", "size=1g,mode=700", "neumann-test", node.data]
            if subprocess.run(mount, capture_output=True).returncode:
                pytest.skip("needs root, to mount a small tmpfs")
            cleanup.callback(must, ["umount", "--lazy", node.data])
        cleanup.callback(site.close)
        yield site


@pytest.mark.release("procedures")
def test_the_procedure_frees_the_space_of_deleted_rows(site):
    cluster = site.cluster
    peers = {node.id: node.address for node in cluster.members}
    settings_block, *freeing_blocks, ending_block = (b for b in blocks(site.page) if b.section == SECTION)
    lowered = tomllib.loads(settings_block.text)
    assert [key for keys in lowered.values() for key in keys] == ["disk_free_bytes_min"]

    # Write about 108 MB of rows.
    cluster.start("--bootstrap")
    cluster.wait_voters(3)
    with neumann.sync.connect(cluster.contact, timeout_s=60, **cluster.access) as db:
        db.put("events", "2024-01", "kept")
        for month in range(1, 13):
            for day in range(3):
                keys = [f"2023-{month:02}/{day}/{n}" for n in range(100)]
                db.batch([neumann.Put("events", key, os.urandom(30_000)) for key in keys])
        db.compact()  # A published snapshot now pins the rows, as in any store of some age.

        # Shrink the file systems, until even a delete is refused.
        for node in cluster.members:
            must(["mount", "-o", f"remount,size={RESERVE + USABLE_BYTES}", node.data])
        cluster.wait_for(
            lambda status: all((member["free_bytes"] or RESERVE) < RESERVE for member in status["members"]),
            "all disks are full",
        )
        with pytest.raises(DiskFull):
            db.delete("events", "2023-01/0/0")

        # Follow the runbook: free space with the lowered reserve, and end with the default one.
        for sections, steps in ((lowered, freeing_blocks), ({}, [ending_block])):
            for node in cluster.members:
                node.write_config(peers, ONE_LEADER | sections)
            for block in steps:
                for typed in dialogue(block):
                    site.type(typed, block.line)

        # Writes succeed again, and the space is really free.
        db.put("events", "2024-02", "new")
        assert [row.value for row in db.scan("events")] == ["kept", "new"]
    for node in cluster.members:
        # A node counts dropped log as free before its I/O thread has unlinked it.
        wait_until(lambda node=node: shutil.disk_usage(node.data).free > RESERVE)
        assert not deleted_table_files(node.process.pid, node.data)
    assert not site.problems, "\n\n".join(site.problems)
