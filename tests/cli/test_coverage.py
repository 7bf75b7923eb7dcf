"""Every check of an archive reports what a new machine could restore from that location alone.

`sole_node` is a real server that archives into its repository, and `local_admin(*words)` runs `neumann-admin`
with its configuration. `write_and_archive(local_admin, "ab")` puts the rows a and b, and archives them.
"""

import shutil
import time
from pathlib import Path

import pytest

from neumann.backup.archive.catalog import Catalog
from neumann.cli.http_client import Reply
from neumann.env.disk import RealDisk
from neumann.errors import ArchiveGap, NotFound, Unavailable, WrongHistory
from tests.cli.sole_node import write_and_archive
from tests.support.cli import Admin, Server
from tests.support.histories import segment_files

pytestmark = pytest.mark.integration

DEGRADED = 1  # The exit code of cluster-status for that verdict.

# The commands that check a repository, with their options.
CHECKS: dict[str, tuple[object, ...]] = {
    "wal-verify": (),
    "verify-checksums": (),
    "wal-replay": ("--until", "latest", "--as-new-cluster", "--node-id", "drill"),
}


def run_check(local_admin: Admin, name: str, repo: Path, drill: Path) -> tuple[int, str]:
    """Run a command on `repo`, and return its exit code and all its output. A restore goes to `drill`."""
    words = (*CHECKS[name], "--data-dir", drill) if name == "wal-replay" else ()
    ended = local_admin(name, "--repo", repo, *words)
    return ended.code, ended.out + ended.err


@pytest.mark.parametrize("is_running", [True, False])
def test_a_history_without_a_log_is_not_an_archive(
    sole_node: Server, local_admin: Admin, tmp_path: Path, is_running: bool
) -> None:
    """Bug: with only the history file left, all checks exited with 0, and the drill gave an empty cluster."""
    sole_node.start("--bootstrap")
    write_and_archive(local_admin, "ab")
    if not is_running:
        sole_node.stop()
    for path in segment_files(str(sole_node.archive)):
        path.unlink()

    for name in CHECKS:
        code, output = run_check(local_admin, name, sole_node.archive.parent, tmp_path / "drill")
        assert code == NotFound.exit_code, (name, output)
        assert "holds no log" in output, (name, output)
    assert not (tmp_path / "drill" / "raft").exists()


def test_the_newest_files_are_missing(sole_node: Server, local_admin: Admin, tmp_path: Path) -> None:
    """An archive can't know that its end is missing. The cluster knows."""
    sole_node.start("--bootstrap")
    write_and_archive(local_admin, "ab")
    write_and_archive(local_admin, "cd")

    # The complete archive passes.
    for name in CHECKS:
        code, output = run_check(local_admin, name, sole_node.archive.parent, tmp_path / name)
        assert code == 0, (name, output)
    status = local_admin("cluster-status")
    assert status.code == 0
    # A time follows: the year begins with 20.
    assert f"{sole_node.archive.parent} is restorable up to 20" in status.out

    # Without its newest segment, every check fails.
    newest = segment_files(str(sole_node.archive))[-1]
    newest_bytes = newest.read_bytes()
    newest.unlink()
    for name in CHECKS:
        code, output = run_check(local_admin, name, sole_node.archive.parent, tmp_path / f"{name}-again")
        assert code == ArchiveGap.exit_code, (name, output)
        assert "the cluster has archived its log up to index" in output, (name, output)
    status = local_admin("cluster-status")
    assert status.code == DEGRADED, status.out
    assert status.out.startswith("DEGRADED a restore from"), status.out

    newest.write_bytes(newest_bytes)
    assert local_admin("cluster-status").code == 0


def test_the_archive_of_another_cluster(
    sole_node: Server, local_admin: Admin, archive: Path, tmp_path: Path
) -> None:
    """The wrong volume is mounted."""
    sole_node.start("--bootstrap")
    write_and_archive(local_admin, "a")
    other = tmp_path / "other"
    other.mkdir()
    archive.rename(other / "wal")
    (other_cluster_id,) = Catalog(RealDisk(), str(other / "wal")).cluster_ids()

    for name in ("wal-verify", "verify-checksums", "backup"):
        code, output = run_check(local_admin, name, other, tmp_path / "drill")
        assert code == WrongHistory.exit_code
        assert other_cluster_id.hex() in output
        assert "rejoin" not in output, "a mistyped --repo is no reason to replace the running cluster"


def test_a_new_location_without_the_start_of_the_log(
    sole_node: Server, local_admin: Admin, tmp_path: Path
) -> None:
    """Bug: archive_command was pointed at a new location, and every check said that all is well."""
    sole_node.start("--bootstrap")
    write_and_archive(local_admin, "ab")

    # Archive to an empty location, from which no restore can begin.
    repo = tmp_path / "new"
    old_archive = sole_node.archive
    (repo / "wal").mkdir(parents=True)
    sole_node.config.write_text(sole_node.config.read_text().replace(str(old_archive.parent), str(repo)))
    assert local_admin("reload").code == 0
    refused = local_admin("archive-check")
    assert refused.code == ArchiveGap.exit_code
    assert "a restore from" in refused.err
    assert "alone can't begin" in refused.err
    assert local_admin("cluster-status").code == DEGRADED

    # With a snapshot and the history file, the new location is complete.
    assert local_admin("snapshot").code == 0
    shutil.copytree(sole_node.data / "raft" / "snapshots", repo / "snapshots", symlinks=True)
    shutil.copy(next(old_archive.glob("*.history")), repo / "wal")
    checked = local_admin("archive-check")
    assert checked.code == 0
    assert "a new machine can restore from there" in checked.out
    assert local_admin("cluster-status").code == 0


def test_a_dry_run_does_not_count_the_snapshots_of_this_node(
    sole_node: Server, local_admin: Admin, tmp_path: Path
) -> None:
    """Bug: it passed where another machine failed. The restore itself may use the local snapshots."""
    sole_node.start("--bootstrap")
    write_and_archive(local_admin, "ab")
    assert local_admin("snapshot").code == 0
    write_and_archive(local_admin, "cd")
    sole_node.stop()

    replay = ("wal-replay", "--until", "latest")
    assert local_admin(*replay, "--dry-run").code == 0

    segment_files(str(sole_node.archive))[0].unlink()
    refused = local_admin(*replay, "--dry-run")
    assert refused.code == ArchiveGap.exit_code
    assert "alone is not enough for another machine" in refused.err
    assert local_admin(*replay, "--yes").code == 0


@pytest.mark.parametrize(
    ("verdict", "leader", "code"),
    [
        pytest.param("DOWN", "", Unavailable.exit_code, id="no leader"),
        pytest.param("DOWN", "n1", Unavailable.exit_code, id="fenced"),
        pytest.param("DEGRADED", "n1", 0, id="serving"),
    ],
)
def test_a_wait_for_a_leader_ends_with_0_only_if_one_serves(admin, monkeypatch, verdict, leader, code):
    """A fenced cluster is DOWN, although it has a leader."""
    status = {"verdict": verdict, "reason": "as it is", "leader": leader}
    monkeypatch.setattr("neumann.cli.http_client.Endpoint.get", lambda self, path: Reply(200, status, {}))

    assert admin("cluster-status", "--wait", "0.3", "--for", "leader").code == code


def test_a_cluster_status_does_not_wait_for_a_repository_that_hangs(
    sole_node: Server, local_admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    sole_node.start("--bootstrap")
    write_and_archive(local_admin, "a")
    monkeypatch.setattr("neumann.cli.status._READ_TIMEOUT_S", 0.05)
    monkeypatch.setattr("neumann.cli.status._read_repo", lambda call, status: time.sleep(5))

    status = local_admin("cluster-status")

    assert status.code == 0
    assert "not read within 0.05 s" in status.out


def test_a_stopped_node_knows_what_was_archived(
    sole_node: Server, local_admin: Admin, tmp_path: Path
) -> None:
    sole_node.start("--bootstrap")
    write_and_archive(local_admin, "ab")
    write_and_archive(local_admin, "cd")
    assert local_admin("snapshot").code == 0
    sole_node.stop()
    assert local_admin("wal-verify").code == 0

    for path in segment_files(str(sole_node.archive))[1:]:
        path.unlink()
    for name in ("wal-verify", "verify-checksums"):
        code, output = run_check(local_admin, name, sole_node.archive.parent, tmp_path / "drill")
        assert code == ArchiveGap.exit_code, (name, output)
        assert "the cluster has archived its log up to index" in output, (name, output)


@pytest.mark.costly("data loss")
def test_a_copy_of_the_cluster_has_archived_other_rows(
    sole_node: Server, local_admin: Admin, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both have one cluster id, one timeline and the same indexes. Only the rows tell them apart."""
    repo = sole_node.archive.parent
    copied = tmp_path / "copied"
    other = tmp_path / "other"

    # Copy the node and its repository.
    sole_node.start("--bootstrap")
    write_and_archive(local_admin, "ab")
    sole_node.stop()
    for source in (sole_node.data, repo):
        shutil.copytree(source, copied / source.name, symlinks=True)

    # The original writes c. Its repository becomes `other`.
    sole_node.start()
    write_and_archive(local_admin, "c")
    sole_node.stop()
    repo.rename(other)

    # The copy takes the place of the original, and writes d instead.
    shutil.rmtree(sole_node.data)
    for source in (sole_node.data, repo):
        (copied / source.name).rename(source)
    sole_node.start()
    write_and_archive(local_admin, "d")

    # Every check accepts the repository of the running cluster, and refuses the other one.
    for name in CHECKS:
        code, output = run_check(local_admin, name, repo, tmp_path / name)
        assert code == 0, (name, output)
        code, output = run_check(local_admin, name, other, tmp_path / f"{name}-again")
        assert code == WrongHistory.exit_code, (name, output)
        assert "leads to other rows than the cluster's own" in output, (name, output)
    assert local_admin("cluster-status").code == 0
    sole_node.config.write_text(sole_node.config.read_text().replace(f'repo = "{repo}"', f'repo = "{other}"'))
    assert local_admin("cluster-status").code == DEGRADED

    # A restore compares its result with the cluster, even if the check before it is disabled.
    restore = ("wal-replay", "--until", "latest", "--node-id", "drill", "--to")
    good = local_admin(*restore, tmp_path / "good", "--repo", repo)
    assert good.code == 0
    assert "the running cluster has the same 3 rows" in good.err
    monkeypatch.setattr("neumann.backup.restore.prepare.check_rows", lambda path, catalog, expected: None)
    bad = local_admin(*restore, tmp_path / "bad", "--repo", other)
    assert bad.code == WrongHistory.exit_code, bad
    assert "3 rows, but not the 3 of the cluster" in bad.err, bad
