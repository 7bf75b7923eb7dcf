"""A refused restore has the exit code that `restore --help` gives, and a remedy.

The runbook lists no refusals, so each message must say what to do. Most tests need no
server: `Cluster` and `Months` only write the files that a cluster would have archived.
"""

import gzip
import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import neumann.sync
from neumann.env.disk import RealDisk
from tests.support import cluster as processes
from tests.support.bits import flip
from tests.support.cli import run_admin
from tests.support.cluster import CommandResult
from tests.support.histories import Cluster
from tests.support.months import Months
from tests.support.repositories import created

pytestmark = pytest.mark.integration

LATEST = ("--until", "latest")
Restore = Callable[..., CommandResult]

EXIT_BAD_INPUT = 2
EXIT_BEYOND_ARCHIVE = 3
EXIT_GAP = 4
EXIT_CORRUPT = 5
EXIT_WRONG_HISTORY = 6
EXIT_IN_USE = 7
EXIT_REFUSED = 9
EXIT_NOT_FOUND = 10


def assert_refused(ended: CommandResult, code: int) -> None:
    """Assert that the command has this exit code, and that its error has a remedy."""
    assert ended.code == code, ended.err
    error = json.loads(ended.err.splitlines()[-1])  # The plan may precede it.
    assert error["remedy"], error


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """The files of a cluster that has archived three segments."""
    cluster = Cluster.fresh(RealDisk(), str(tmp_path))
    for number in range(3):
        cluster.put("k", number)
        cluster.seal()
    yield cluster
    cluster.log.close()


@pytest.fixture
def restore(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Restore:
    """A function that runs `neumann-admin restore` into tmp_path/data, with further options."""
    command = ("restore", "--yes", "--format", "json", "--node-id", "n1", "--data-dir", tmp_path / "data")
    return lambda *words: run_admin((*command, *words), {}, monkeypatch)


def test_a_target_outside_the_archive(cluster: Cluster, restore: Restore) -> None:
    assert_refused(restore("--wal-dir", cluster.archive, "--until-index", 1000), EXIT_BEYOND_ARCHIVE)
    assert_refused(restore("--wal-dir", cluster.archive, "--until-name", "unknown"), EXIT_BEYOND_ARCHIVE)
    assert_refused(restore("--wal-dir", cluster.archive, "--timeline", 7, *LATEST), EXIT_WRONG_HISTORY)


def create_nightly_backup(tmp_path: Path) -> Path:
    """Create a repository with one backup, named "nightly", and no log. Returns its path."""
    repository = tmp_path / "backups"
    created(repository)
    with neumann.sync.open(tmp_path / "store") as db:
        db.put("t", "k", 1)
        db.backup(repository, name="nightly")
    return repository


def test_a_named_backup_that_lacks_a_file(restore: Restore, tmp_path: Path) -> None:
    """The repository has no log that could replace the backup."""
    repository = create_nightly_backup(tmp_path)
    min(repository.glob("snapshots/*/*.table")).unlink()

    assert_refused(restore("--repo", repository, "--until-name", "nightly"), EXIT_CORRUPT)


def test_a_named_backup_that_is_corrupt(restore: Restore, tmp_path: Path) -> None:
    """Without the backup, only the empty initial state is left. It has no time, so the message shows none."""
    repository = create_nightly_backup(tmp_path)
    flip(min(repository.glob("snapshots/*/*.table")), 20)

    ended = restore("--repo", repository, "--until-name", "nightly")
    assert ended.code == EXIT_CORRUPT
    assert "1970-01-01" not in ended.err


def test_a_missing_or_wrong_key(restore: Restore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    repository, key, other_key = (tmp_path / name for name in ("encrypted", "key", "other key"))
    for path in (key, other_key):
        assert run_admin(("key-create", path), {}, monkeypatch).code == 0
    plain = create_nightly_backup(tmp_path)
    created(repository)
    assert neumann.Repository(plain).copy_to(neumann.Repository(repository, encryption_key_file=key)).ok

    assert_refused(restore("--repo", repository, *LATEST), EXIT_BAD_INPUT)
    assert_refused(restore("--repo", repository, "--encryption-key-file", other_key, *LATEST), EXIT_BAD_INPUT)
    assert_refused(restore("--repo", plain, "--encryption-key-file", key, *LATEST), EXIT_BAD_INPUT)


def test_a_damaged_log(cluster: Cluster, restore: Restore) -> None:
    middle = sorted(Path(cluster.archive).glob("*.wal"))[1]
    intact = middle.read_bytes()

    for offset in (len(intact) - 1, 70, 20):  # a frame's body, a frame's header, the segment's header
        flip(middle, offset)
        assert_refused(restore("--wal-dir", cluster.archive, *LATEST), EXIT_CORRUPT)

    middle.unlink()
    assert_refused(restore("--wal-dir", cluster.archive, *LATEST), EXIT_GAP)

    # A compressed copy does not replace the segment.
    Path(f"{middle}.gz").write_bytes(gzip.compress(intact))
    assert_refused(restore("--wal-dir", cluster.archive, *LATEST), EXIT_NOT_FOUND)


def test_an_interrupted_copy(restore: Restore, tmp_path: Path) -> None:
    """The copy has the first timeline, but of the second only a backup's manifest."""
    months = Months(tmp_path)
    months.pass_days(1)
    copy = shutil.copytree(months.path, tmp_path / "copy", symlinks=True)
    months.restore(months.cluster.archived_end.last)
    months.pass_days(1)
    backup = Path("snapshots", months.cluster.manifest.snapshot_id)
    (copy / backup).mkdir()
    shutil.copy(months.path / backup / "manifest", copy / backup)

    assert_refused(restore("--repo", copy, *LATEST), EXIT_GAP)


def test_a_repository_that_is_not_mounted(restore: Restore, tmp_path: Path) -> None:
    """Bug: the refusal of an empty mount point had no remedy."""
    assert_refused(restore("--repo", tmp_path / "mount", *LATEST), EXIT_NOT_FOUND)
    (tmp_path / "mount").mkdir()
    assert_refused(restore("--repo", tmp_path / "mount", *LATEST), EXIT_NOT_FOUND)


def test_a_directory_with_other_files(cluster: Cluster, restore: Restore, tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data/notes.txt").touch()
    assert_refused(restore("--wal-dir", cluster.archive, *LATEST), EXIT_REFUSED)


def test_another_cluster(cluster: Cluster, restore: Restore, tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    other = Cluster.fresh(RealDisk(), str(tmp_path / "other"), seed=1)
    other.seal()
    other.log.close()
    assert restore("--wal-dir", other.archive, *LATEST).code == 0

    assert_refused(restore("--wal-dir", cluster.archive, *LATEST), EXIT_WRONG_HISTORY)

    # An archive with the files of two clusters is refused too.
    shutil.copytree(other.archive, cluster.archive, dirs_exist_ok=True)
    assert_refused(restore("--wal-dir", cluster.archive, *LATEST), EXIT_WRONG_HISTORY)


@pytest.mark.release("procedures")
def test_nodes_that_still_run(tmp_path: Path) -> None:
    archive = tmp_path / "wal"
    archive.mkdir()
    command = ("restore", "--yes", "--format", "json", "--wal-dir", archive, *LATEST)
    sections = {**processes.ONE_LEADER, "wal": {"archive_command": f"cp %p {archive}/%f"}}
    with processes.Cluster(tmp_path, ("n1", "n2", "n3"), sections) as nodes:
        nodes.start("--bootstrap")
        nodes.wait_voters(3)
        nodes["n1"].must_admin("archive-flush")

        assert_refused(nodes["n3"].admin(*command), EXIT_IN_USE)  # The node itself runs.
        nodes["n3"].stop()
        assert_refused(nodes["n3"].admin(*command), EXIT_IN_USE)  # Its peers run.
