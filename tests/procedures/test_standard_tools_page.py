"""Runs docs/guides/standard-tools.md, and the original runbook's lines that its last table says to change.

The `site` simulates the page's machines. `section` runs the commands of one of the page's sections,
`must_run_recipe` its script, and `run` a block of original lines. Output that differs from the expected one
is collected in `site.problems`. ssh, scp and aws are the real programs, with an sshd and an S3 server on
loopback.
"""

import json
import re
import shutil
import time
import tomllib
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.support import programs, remotes
from tests.support.cluster import Cluster, must
from tests.support.pages import blocks
from tests.support.site import Site
from tests.support.standard_tools import PAGE, StandardToolsSite

pytestmark = pytest.mark.integration

TODAY = "20250630"
"""It is fixed because a run may cross midnight, and differs from the page's example date."""

# The original lines, in the format of a console block. Those that show an error must fail.
SNAPSHOT = """\
n1$ curl -X POST http://leader:9090/admin/snapshot
{"id": "21-1", ...}
n1$ watch 'curl -s http://leader:9090/metrics | grep snapshot'
...
n1$ rsync -av /var/lib/neumann/raft/snapshots/ backup:/backups/neumann/snapshots/
...
n1$ neumann-admin cluster-info > backup:/backups/neumann/metadata.json
bash: ...No such file or directory
"""
CHECKS = """\
n1$ tar -tzf neumann-backup-*.tar.gz | head
...
n1$ neumann-admin query "SELECT COUNT(*) FROM ..."
neumann-admin: ...
n1$ find /var/lib/neumann/raft/snapshots -mtime +7 -delete
n1$ aws s3 rm s3://backups/neumann/wal/ --recursive --exclude "*.wal" --older-than 30d
Unknown options: --older-than,30d
"""
POINT_IN_TIME = """\
n1$ ansible all -m systemd -a "name=neumann state=stopped"
n1$ ansible all -m shell -a "rm -rf /var/lib/neumann/raft/*"
n1$ scp backup:/backups/neumann/snapshots/latest/* node1:/var/lib/neumann/raft/snapshots/
scp: ...
n1$ mkdir -p /var/lib/neumann/raft/snapshots
n1$ scp backup:/backups/neumann/snapshots/latest/* node1:/var/lib/neumann/raft/snapshots/
n1$ neumann-admin wal-replay --wal-dir backup:/backups/neumann/wal/ --until "2024-01-15T10:30:00Z"
...
n1$ ssh node1 systemctl start neumann
n1$ ansible "node2,node3" -m systemd -a "name=neumann state=started"
"""
FULL_RESTORE = """\
n1$ tar -xzf /mnt/backup/neumann-backup-*.tar.gz -C /tmp/restore/
tar: ...
n1$ mkdir /tmp/restore && tar -xzf /mnt/backup/neumann-backup-*.tar.gz -C /tmp/restore/
n1$ rsync -av /tmp/restore/raft/ /var/lib/neumann/raft/
...
rsync: ...
"""
NEW_SITE = """\
m2$ aws s3 cp s3://backups/neumann/latest.tar.gz /tmp/
...
m2$ tar -xzf /tmp/latest.tar.gz -C /var/lib/neumann/
m2$ neumann-admin init-cluster --bootstrap
adopted ...
"""


@pytest.fixture
def site(tmp_path: Path, program_dir: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[StandardToolsSite]:
    """The page's machines, with its configuration and `cp` as the archive command. No node has started."""
    programs.require("curl", "jq", "rsync", "aws")
    repository = tmp_path / "backup/backups/neumann"
    [config] = [block for block in blocks(PAGE) if block.language == "toml"]
    sections = tomllib.loads(config.text)
    [cp_command] = re.findall(r"`(cp %p .*?)`", PAGE.read_text())  # test_destinations.py runs wal-push.
    sections["wal"]["archive_command"] = cp_command.replace("/mnt/backup", str(repository))

    site = StandardToolsSite(tmp_path, PAGE, sections)
    (repository / "wal").mkdir(parents=True)  # as the page says
    (tmp_path / "sshd").mkdir()
    with remotes.ssh_host(tmp_path / "sshd") as host, remotes.store() as bucket:
        for name, value in bucket.environ.items():
            monkeypatch.setenv(name, value)
        site.install_tools(host, program_dir)
        site.replaced = {"$(date +%Y%m%d)": TODAY}
        try:
            yield site
        finally:
            site.close()


def test_unpacking_a_copy_of_a_compressed_archive(tmp_path: Path) -> None:
    programs.require("rsync")
    repository = tmp_path / "backup/backups/neumann"
    [setting] = re.findall(r"`(archive_command = .gzip.*?)`", PAGE.read_text())
    sections = {"wal": tomllib.loads(setting.replace("/mnt/backup", str(repository)))}
    site = Site(tmp_path, PAGE, sections)
    site.cluster = Cluster(tmp_path, ["n1"], sections)
    for name in ("wal", "snapshots"):
        (repository / name).mkdir(parents=True)

    try:
        site.cluster.start("--bootstrap")
        site.put("k", 1)
        site.cluster["n1"].must_admin("archive-flush")
        site.section("Unpack a compressed archive")
        assert not site.problems, "\n\n".join(site.problems)
    finally:
        site.close()


@pytest.mark.release("procedures")
def test_a_compressed_archive(tmp_path: Path) -> None:
    """A restore from the page's compressed archive prints a command, after which the restore works."""
    archive = tmp_path / "backup/wal"
    archive.mkdir(parents=True)
    [setting] = re.findall(r"`(archive_command = .gzip.*?)`", PAGE.read_text())
    sections = {"wal": tomllib.loads(setting.replace("/mnt/backup/wal", str(archive)))}
    restore = ("restore", "--wal-dir", archive, "--until", "latest", "--dry-run", "--format", "json")

    with Cluster(tmp_path, ["n1"], sections) as cluster:
        cluster.start("--bootstrap")
        node = cluster["n1"]
        node.must_request("PUT", "/kv/t/k", 1)
        node.must_admin("archive-flush")
        node.stop()

        remedy = json.loads(node.admin(*restore).err)["remedy"]
        must(["bash", "-c", remedy.partition(": ")[2]])
        assert json.loads(node.admin(*restore).out)["refusal"] is None


@pytest.mark.release("procedures")
@pytest.mark.timeout(300)
def test_the_page(site: StandardToolsSite) -> None:
    site.cluster.start("--bootstrap")
    site.cluster.wait_voters(3)
    for number in range(20):
        site.put(f"k{number:02}", number)

    site.section("Archive the log")

    # Take each kind of backup, check them, and run the expiry.
    site.run(SNAPSHOT)
    site.section("Copy a snapshot")
    site.must_run_recipe("Copy a snapshot", "n1")
    for section in ("Pack all snapshots during a pause", "Create a full backup"):
        site.must_run_recipe(section, "n1")
        site.section(section)
    backed_up = site.rows(site.cluster)
    site.put("later", 1)
    site.section("Check the data")
    site.run(CHECKS)
    site.must_run_recipe("Delete old backups", "backup")
    site.section("Delete old backups")

    # Restore to a whole second just before an accident: as the page does it, and with the original lines.
    before_accident = site.rows(site.cluster)
    time.sleep(1.01 - time.time() % 1)
    site.replaced["2024-01-15T10:30:00Z"] = f"{datetime.now(UTC):%FT%TZ}"
    time.sleep(0.01)
    site.put("accident", 1)
    site.section("Restore to a point in time")
    site.cluster.wait_voters(3)
    assert site.rows(site.cluster) == before_accident

    site.put("accident", 2)
    site.cluster["n1"].must_admin("archive-flush")
    site.run(POINT_IN_TIME)
    site.cluster.wait_voters(3)
    assert site.rows(site.cluster) == before_accident

    # Restore the full backup, which lacks the row "later".
    site.run(FULL_RESTORE)
    site.replaced["20240115"] = TODAY
    site.section("Restore a full backup")
    site.cluster.wait_voters(3)
    assert site.rows(site.cluster) == backed_up
    site.cluster.stop()

    # Restore it on new machines too, whose repository is empty.
    shutil.rmtree(site.repository)
    (site.repository / "wal").mkdir(parents=True)
    site.run(NEW_SITE)
    site.lose_disks("m2")
    site.section("Recover at a new site")
    assert site.rows(site.new_cluster) == backed_up
    assert not site.problems, "\n\n".join(site.problems)
