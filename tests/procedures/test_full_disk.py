"""The runbook's procedure for a full disk, on a file system that really runs short."""

import os
import shutil
import subprocess
import tomllib

import pytest

import neumann.sync
from neumann.config import StoreConfig
from neumann.errors import DiskFull
from tests.support.cluster import Cluster, must
from tests.support.pages import DOCS, blocks
from tests.support.site import Site, dialogue

SECTION = "A disk is full"
MIB = 1 << 20


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path, DOCS / "runbook.md", {})
    site.cluster = Cluster(tmp_path, ["n1"], {"snapshot": {"interval_entries": 100, "publish_interval_s": 0}})
    data = site.cluster["n1"].data
    data.mkdir(parents=True, exist_ok=True)
    mount = ["mount", "-t", "tmpfs", "-o", "size=1g,mode=700", "neumann-test", data]
    if subprocess.run(mount, capture_output=True).returncode:
        pytest.skip("needs root, to mount a small tmpfs")
    yield site
    site.close()
    subprocess.run(["umount", "--lazy", data], check=True)


def test_the_procedure_frees_the_space_of_deleted_rows(site):
    node = site.cluster["n1"]
    settings, freeing, ending = (block for block in blocks(site.page) if block.section == SECTION)
    site.cluster.start("--bootstrap")
    with neumann.sync.connect(node.address, timeout_s=60) as db:
        db.put("events", "2024-01", "kept")
        for month in range(1, 7):
            db.batch([neumann.Put("events", f"2023-{month:02}/{n}", os.urandom(30_000)) for n in range(100)])
        db.compact()  # Afterwards, nothing in the background changes the disk usage.
        size = shutil.disk_usage(node.data).used + StoreConfig().disk_free_bytes_min - 8 * MIB
        must(["mount", "-o", f"remount,size={size}", node.data])
        site.cluster.wait_for(lambda status: status["verdict"] == "DEGRADED", "the disk is full")
        for refused in db.compact, lambda: db.delete("events", "2023-01/0"):
            with pytest.raises(DiskFull):
                refused()

        usual = tomllib.loads(node.config.read_text())["snapshot"]
        lowered = tomllib.loads(settings.text)
        lowered["snapshot"] |= usual
        for sections, block in (lowered, freeing), ({"snapshot": usual}, ending):
            node.write_config({node.id: node.address}, sections)
            for typed in dialogue(block):
                site.type(typed._replace(machines=("n1",)), block.line)
        db.put("events", "2024-02", "new")
        assert [row.value for row in db.scan("events")] == ["kept", "new"]
    assert not site.problems, "\n\n".join(site.problems)
