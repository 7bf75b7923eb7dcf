"""Every check of an archive reports what a new machine could restore from that location alone."""

from __future__ import annotations

import shutil
import time
from pathlib import Path

import pytest

from neumann.backup.archive.catalog import Catalog
from neumann.cli.http_client import Reply
from neumann.env.disk import RealDisk
from tests.cli.sole_node import write
from tests.support.cli import Admin, Server
from tests.support.histories import segment_files

pytestmark = pytest.mark.integration

CHECKS: dict[str, tuple[object, ...]] = {
    "wal-verify": (),
    "verify-checksums": (),
    "wal-replay": ("--until", "latest", "--as-new-cluster", "--node-id", "drill"),
}


def check(local_admin: Admin, name: str, repo: Path, drill: Path) -> tuple[int, str]:
    words = (*CHECKS[name], "--data-dir", drill) if name == "wal-replay" else ()
    ended = local_admin(name, "--repo", repo, *words)
    return ended.code, ended.out + ended.err


@pytest.mark.parametrize("is_running", [True, False])
def test_a_history_without_a_log_is_not_an_archive(
    alone: Server, local_admin: Admin, tmp_path: Path, is_running: bool
) -> None:
    """Only the small history file was left. All checks ended with 0, and the drill with an empty cluster."""
    alone.start("--bootstrap")
    write(local_admin, "ab")
    if not is_running:
        alone.stop()
    for path in segment_files(str(alone.archive)):
        path.unlink()
    for name in CHECKS:
        code, output = check(local_admin, name, alone.archive.parent, tmp_path / "drill")
        assert code == 10 and "holds no log" in output, (name, output)
    assert not (tmp_path / "drill" / "raft").exists()


def test_the_newest_files_are_missing(alone: Server, local_admin: Admin, tmp_path: Path) -> None:
    """An archive can't know that its end is missing. The cluster knows."""
    alone.start("--bootstrap")
    write(local_admin, "ab")
    write(local_admin, "cd")
    for name in CHECKS:
        ended = check(local_admin, name, alone.archive.parent, tmp_path / name)
        assert ended[0] == 0, ended
    status = local_admin("cluster-status")
    assert status.code == 0
    assert f"{alone.archive.parent} is restorable up to 20" in status.out
    newest = segment_files(str(alone.archive))[-1]
    kept = newest.read_bytes()
    newest.unlink()
    for name in CHECKS:
        code, output = check(local_admin, name, alone.archive.parent, tmp_path / f"{name}-again")
        assert code == 4 and "the cluster has archived its log up to index" in output, (name, output)
    status = local_admin("cluster-status")
    assert status.code == 1 and status.out.startswith("DEGRADED a restore from"), status.out
    newest.write_bytes(kept)
    assert local_admin("cluster-status").code == 0


def test_the_archive_of_another_cluster(
    alone: Server, local_admin: Admin, archive: Path, tmp_path: Path
) -> None:
    """The wrong volume is mounted."""
    alone.start("--bootstrap")
    write(local_admin, "a")
    other = tmp_path / "other"
    other.mkdir()
    archive.rename(other / "wal")
    (owner,) = Catalog(RealDisk(), str(other / "wal")).cluster_ids()
    for name in ("wal-verify", "verify-checksums", "backup"):
        code, output = check(local_admin, name, other, tmp_path / "drill")
        assert code == 6
        assert owner.hex() in output
        assert "rejoin" not in output, "a mistyped --repo is no reason to replace the running cluster"


def test_a_new_location_without_the_start_of_the_log(
    alone: Server, local_admin: Admin, tmp_path: Path
) -> None:
    """archive_command was pointed at a new location, and every check said that all is well."""
    alone.start("--bootstrap")
    write(local_admin, "ab")
    repo, old = tmp_path / "new", alone.archive
    (repo / "wal").mkdir(parents=True)
    alone.config.write_text(alone.config.read_text().replace(str(old.parent), str(repo)))
    assert local_admin("reload").code == 0
    refused = local_admin("archive-check")
    assert refused.code == 4
    assert "a restore from" in refused.err
    assert "alone can't begin" in refused.err
    assert local_admin("cluster-status").code == 1
    assert local_admin("snapshot").code == 0
    shutil.copytree(alone.data / "raft" / "snapshots", repo / "snapshots", symlinks=True)
    shutil.copy(next(old.glob("*.history")), repo / "wal")
    checked = local_admin("archive-check")
    assert checked.code == 0
    assert "a new machine can restore from there" in checked.out
    assert local_admin("cluster-status").code == 0


def test_a_dry_run_does_not_count_the_snapshots_of_this_node(
    alone: Server, local_admin: Admin, tmp_path: Path
) -> None:
    """It said yes where another machine said no. The restore itself may begin with them."""
    alone.start("--bootstrap")
    write(local_admin, "ab")
    assert local_admin("snapshot").code == 0
    write(local_admin, "cd")
    alone.stop()
    replay = ("wal-replay", "--until", "latest")
    assert local_admin(*replay, "--dry-run").code == 0
    segment_files(str(alone.archive))[0].unlink()
    refused = local_admin(*replay, "--dry-run")
    assert refused.code == 4
    assert "alone is not enough for another machine" in refused.err
    assert local_admin(*replay, "--yes").code == 0


@pytest.mark.parametrize(
    ("verdict", "leader", "code"), [("DOWN", "", 8), ("DOWN", "n1", 8), ("DEGRADED", "n1", 0)]
)
def test_a_wait_for_a_leader_ends_with_0_only_if_one_serves(admin, monkeypatch, verdict, leader, code):
    """A fenced cluster is DOWN, although it has a leader."""
    status = {"verdict": verdict, "reason": "as it is", "leader": leader}
    monkeypatch.setattr("neumann.cli.http_client.Endpoint.get", lambda self, path: Reply(200, status, {}))
    assert admin("cluster-status", "--wait", "0.3", "--for", "leader").code == code


def test_a_cluster_status_does_not_wait_for_a_repository_that_hangs(
    alone: Server, local_admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    alone.start("--bootstrap")
    write(local_admin, "a")
    monkeypatch.setattr("neumann.cli.status._READ_TIMEOUT_S", 0.05)
    monkeypatch.setattr("neumann.cli.status._read_repo", lambda call, status: time.sleep(5))
    status = local_admin("cluster-status")
    assert status.code == 0
    assert "not read within 0.05 s" in status.out


def test_a_stopped_node_knows_what_was_archived(alone: Server, local_admin: Admin, tmp_path: Path) -> None:
    alone.start("--bootstrap")
    write(local_admin, "ab")
    write(local_admin, "cd")
    assert local_admin("snapshot").code == 0
    alone.stop()
    assert local_admin("wal-verify").code == 0
    for path in segment_files(str(alone.archive))[1:]:
        path.unlink()
    for name in ("wal-verify", "verify-checksums"):
        code, output = check(local_admin, name, alone.archive.parent, tmp_path / "drill")
        assert code == 4 and "the cluster has archived its log up to index" in output, (name, output)


def test_a_copy_of_the_cluster_has_archived_other_rows(
    alone: Server, local_admin: Admin, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both have one cluster id, one timeline and the same indexes. Only the rows tell them apart."""
    repo, copied, other = alone.archive.parent, tmp_path / "copied", tmp_path / "other"
    alone.start("--bootstrap")
    write(local_admin, "ab")
    alone.stop()
    for source in (alone.data, repo):
        shutil.copytree(source, copied / source.name, symlinks=True)
    alone.start()
    write(local_admin, "c")
    alone.stop()
    repo.rename(other)
    shutil.rmtree(alone.data)
    for source in (alone.data, repo):
        (copied / source.name).rename(source)
    alone.start()
    write(local_admin, "d")
    for name in CHECKS:
        assert check(local_admin, name, repo, tmp_path / name)[0] == 0
        code, expected = check(local_admin, name, other, tmp_path / f"{name}-again")
        assert code == 6 and "leads to other rows than the cluster's own" in expected, (name, expected)
    assert local_admin("cluster-status").code == 0
    alone.config.write_text(alone.config.read_text().replace(f'repo = "{repo}"', f'repo = "{other}"'))
    assert local_admin("cluster-status").code == 1

    restore = ("wal-replay", "--until", "latest", "--node-id", "drill", "--to")
    good = local_admin(*restore, tmp_path / "good", "--repo", repo)
    assert good.code == 0
    assert "the running cluster has the same 3 rows" in good.err
    monkeypatch.setattr("neumann.backup.restore.prepare.check_rows", lambda path, catalog, expected: None)
    bad = local_admin(*restore, tmp_path / "bad", "--repo", other)
    assert bad.code == 6 and "3 rows, but not the 3 of the cluster" in bad.err, bad
