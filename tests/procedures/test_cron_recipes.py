"""The manual's unattended jobs on a bad night: a job that fails says so, and harms no earlier backup."""

from __future__ import annotations

import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import programs
from tests.support.bits import flip
from tests.support.cli import find
from tests.support.cluster import Cluster
from tests.support.pages import DOCS, blocks
from tests.support.standard_tools import PAGE, ByHand

pytestmark = pytest.mark.integration

FULL, PAUSED, EXPIRY = "Create a full backup", "Pack all snapshots during a pause", "Delete old backups"
ON_A_NODE = ("Copy a snapshot", FULL, PAUSED)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[ByHand]:
    """One running node after successful jobs. Directories take the place of the ssh host and the bucket."""
    programs.require("curl", "jq", "rsync")
    site = ByHand(tmp_path, PAGE, {})
    archive = site.repository / "wal"
    for directory in (archive, tmp_path / "bucket", tmp_path / "offsite"):
        directory.mkdir(parents=True)
    site.cluster = Cluster(tmp_path, ["n1"], {"wal": {"archive_command": f"cp %p {archive}/%f"}})
    site.replaced = {
        "backup:": "",
        "aws s3 cp --quiet": "cp",
        "s3://backups/neumann": str(tmp_path / "bucket"),
    }
    site.pack_paths_of_n1()
    try:
        site.cluster.start("--bootstrap")
        site.put("berlin", 1)
        for section in ON_A_NODE:
            site.must_run_recipe(section, "n1")
        site.cluster["n1"].must_admin("archive-flush")
        yield site
    finally:
        site.close()


def backups(site: ByHand) -> dict[Path, bytes]:
    """Every file that the jobs have written, including those in their working directory."""
    directories = (site.repository, site.root / "bucket", site.root / "n1/tmp")
    paths = (path for directory in directories for path in directory.rglob("*"))
    return {path: path.read_bytes() for path in paths if path.is_file() and path.parent.name != "wal"}


def test_every_script_of_the_page_is_tested_here() -> None:
    assert {block.section for block in blocks(PAGE) if block.language == "bash"} == {*ON_A_NODE, EXPIRY}


def test_with_the_node_down(site: ByHand) -> None:
    site.cluster.stop()
    site.replaced["--wait 30"] = "--wait 0.1"
    before = backups(site)
    for section in ON_A_NODE:
        assert site.run_recipe(section, "n1").code != 0, section
        assert backups(site) == before, section
    with tarfile.open(site.root / "bucket/latest.tar.gz") as tarball:
        assert any(name.endswith(".table") for name in tarball.getnames())

    # The jobs of the backup host need no node.
    site.must_run_recipe(EXPIRY, "backup")
    for job in sorted((DOCS.parent / "deploy/periodic").iterdir()):
        ended = site.run_script(job.read_text(), "backup")
        assert ended.code == 0, ended.out + ended.err


def test_a_later_step_fails(site: ByHand) -> None:
    before = backups(site)
    site.environ["TAR_OPTIONS"] += " --exclude=*.table"  # tar succeeds, but its tarball has no rows
    assert site.run_recipe(FULL, "n1").code != 0
    assert backups(site) == before

    site.environ["TAR_OPTIONS"] = "--no-such-option"
    assert site.run_recipe(PAUSED, "n1").code != 0
    site.put("bern", 2)  # the failed job has resumed writes

    flip(find(site.repository, "snapshots/*/*.table"), 20)
    assert site.run_recipe(EXPIRY, "backup").code == 5


def test_the_pause_of_an_operator_outlasts_the_job(site: ByHand) -> None:
    node = site.cluster["n1"]
    assert node.status()["paused"] is None

    def run_job(during_tar: str) -> int:
        site.replaced["tar -czf"] = f"{during_tar}; tar -czf"
        return site.run_recipe(PAUSED, "n1").code

    assert run_job("neumann-admin pause-writes --max 4h") == 0
    assert node.status()["paused"]["reason"] == ""
    assert run_job("true") == 0
    assert node.status()["paused"]["reason"] == ""
    assert run_job("neumann-admin resume-writes") == 9
