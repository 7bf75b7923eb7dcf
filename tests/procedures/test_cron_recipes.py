"""The backup scripts of docs/guides/standard-tools.md report a failure, and leave earlier backups intact.

A "recipe" is the bash script in one section of that page. `site.run_recipe(section, machine)` runs it on a
simulated machine as cron would, after replacing text as `site.replaced` says.
"""

import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import programs
from tests.support.bits import flip
from tests.support.cli import find
from tests.support.cluster import BIN, Cluster
from tests.support.pages import DOCS, blocks
from tests.support.standard_tools import PAGE, StandardToolsSite

pytestmark = pytest.mark.integration

# The page's sections that have a recipe.
FULL_BACKUP = "Create a full backup"
PAUSED_BACKUP = "Pack all snapshots during a pause"
EXPIRY = "Delete old backups"
NODE_RECIPES = ("Copy a snapshot", FULL_BACKUP, PAUSED_BACKUP)

EXIT_CORRUPT = 5
EXIT_PAUSE_ENDED_EARLY = 9


@pytest.fixture
def site(tmp_path: Path) -> Iterator[StandardToolsSite]:
    """One running node after successful jobs. Directories take the place of the ssh host and the bucket."""
    programs.require("curl", "jq", "rsync")
    site = StandardToolsSite(tmp_path, PAGE, {})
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
        for section in NODE_RECIPES:
            site.must_run_recipe(section, "n1")
        site.cluster["n1"].must_admin("archive-flush")
        yield site
    finally:
        site.close()


def backup_files(site: StandardToolsSite) -> dict[Path, bytes]:
    """Read every file that the jobs wrote, also in their working directory, except the log."""
    directories = (site.repository, site.root / "bucket", site.root / "n1/tmp")
    paths = (path for directory in directories for path in directory.rglob("*"))
    return {path: path.read_bytes() for path in paths if path.is_file() and path.parent.name != "wal"}


def test_every_script_of_the_page_is_tested_here() -> None:
    assert {block.section for block in blocks(PAGE) if block.language == "bash"} == {*NODE_RECIPES, EXPIRY}


@pytest.mark.release("procedures")
def test_jobs_fail_without_harm_while_the_node_is_down(site: StandardToolsSite) -> None:
    site.cluster.stop()
    site.replaced["--wait 30"] = "--wait 0.1"
    before = backup_files(site)
    assert before

    for section in NODE_RECIPES:
        assert site.run_recipe(section, "n1").code != 0, section
        assert backup_files(site) == before, section
    with tarfile.open(site.root / "bucket/latest.tar.gz") as tarball:
        assert any(name.endswith(".table") for name in tarball.getnames())

    # The jobs of the backup host need no node.
    site.must_run_recipe(EXPIRY, "backup")
    for job in sorted((DOCS.parent / "deploy/periodic").iterdir()):
        ended = site.run_script(job.read_text(), "backup")
        assert ended.code == 0, ended.out + ended.err


@pytest.mark.costly("a leak")
def test_no_job_copies_plain_rows_beside_an_encrypted_repository(site: StandardToolsSite) -> None:
    """Bug: the jobs copied plain rows, and the tarballs also had the key."""
    site.put("bern", 2)
    node = site.cluster["n1"]
    key = site.root / "backup.key"
    node.must_admin("key-create", key)
    node.write_config({}, {"backup": {"protect": str(site.root / "sealed"), "encryption_key_file": str(key)}})
    before = backup_files(site)

    for section in NODE_RECIPES:
        assert site.run_recipe(section, "n1").code != 0, section
        assert backup_files(site) == before, section


@pytest.mark.costly("a leak")
def test_a_key_of_wal_push_stops_the_jobs_but_an_empty_setting_does_not(site: StandardToolsSite) -> None:
    """Bug: the jobs missed the former, and copied plain rows. They took the latter for a key."""
    node = site.cluster["n1"]
    key = site.root / "backup.key"
    node.must_admin("key-create", key)
    command = f"neumann-admin wal-push --encryption-key-file {key} %p {site.root}/sealed/wal"
    node.write_config({}, {"wal": {"archive_command": command}})

    for section in NODE_RECIPES:
        assert "refusing an unencrypted copy" in site.run_recipe(section, "n1").err, section

    command = f"neumann-admin wal-push --encryption-key-file '' %p {site.repository}/wal"
    node.write_config({}, {"backup": {"encryption_key_file": ""}, "wal": {"archive_command": command}})
    for section in NODE_RECIPES:
        site.must_run_recipe(section, "n1")


@pytest.mark.costly("a leak")
def test_a_key_that_only_the_environment_of_the_service_names_stops_the_jobs(site: StandardToolsSite) -> None:
    """Bug: the jobs read only the configuration file, and copied plain rows."""
    node = site.cluster["n1"]
    key = site.root / "backup.key"
    node.must_admin("key-create", key)
    node.must_admin("repo-create", "--repo", site.root / "sealed", "--encryption-key-file", key)
    node.stop()
    node.write_config({}, {"backup": {"protect": str(site.root / "sealed")}})
    node.start(launcher=("env", f"NEUMANN_BACKUP__ENCRYPTION_KEY_FILE={key}", BIN / "neumann"))
    node.must_admin("cluster-status", "--wait", "30", "--for", "leader")

    for section in NODE_RECIPES:
        assert "refusing an unencrypted copy" in site.run_recipe(section, "n1").err, section


@pytest.mark.costly("data loss")
def test_a_job_fails_if_one_of_its_later_steps_does(site: StandardToolsSite) -> None:
    before = backup_files(site)

    # tar succeeds, but its tarball has no rows.
    site.environ["TAR_OPTIONS"] += " --exclude=*.table"
    assert site.run_recipe(FULL_BACKUP, "n1").code != 0
    assert backup_files(site) == before

    # tar fails during the pause. The job resumes writes nevertheless, so the put succeeds.
    site.environ["TAR_OPTIONS"] = "--no-such-option"
    assert site.run_recipe(PAUSED_BACKUP, "n1").code != 0
    site.put("bern", 2)

    # The expiry finds a corrupt backup.
    flip(find(site.repository, "snapshots/*/*.table"), 20)
    assert site.run_recipe(EXPIRY, "backup").code == EXIT_CORRUPT


@pytest.mark.release("procedures")
def test_the_pause_of_an_operator_outlasts_the_job(site: StandardToolsSite) -> None:
    node = site.cluster["n1"]
    assert node.status()["paused"] is None

    def run_job(during_tar: str) -> int:
        """Run the recipe with this shell command inserted just before its `tar`, and return its exit code."""
        site.replaced["tar -czf"] = f"{during_tar}; tar -czf"
        return site.run_recipe(PAUSED_BACKUP, "n1").code

    # An operator's pause, which has no reason, replaces that of the job. The job leaves it in place.
    assert run_job(during_tar="neumann-admin pause-writes --max 4h") == 0
    assert node.status()["paused"]["reason"] == ""

    # So does a job that begins during the operator's pause.
    assert run_job(during_tar="true") == 0
    assert node.status()["paused"]["reason"] == ""

    # The job fails if the operator ends the pause before it is done.
    assert run_job(during_tar="neumann-admin resume-writes") == EXIT_PAUSE_ENDED_EARLY
