"""Every check of an archive says what a new machine could restore from that place alone."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from neumann.cli.http_client import Reply
from tests.support.cli import Admin, Server, run_admin
from tests.support.histories import segment_files

CHECKS: dict[str, tuple[object, ...]] = {
    "wal-verify": (),
    "verify-checksums": (),
    "wal-replay": ("--until", "latest", "--as-new-cluster", "--node-id", "drill"),
}


@pytest.fixture
def alone(tmp_path: Path) -> Iterator[Server]:
    """A server of its own, with its archive in a repository that its configuration names."""
    made = Server(tmp_path / "server")
    repo = tmp_path / "repo"
    made.archive = repo / "wal"
    made.archive.mkdir(parents=True)
    (repo / "snapshots").mkdir()
    text = made.config.read_text().replace(f"{tmp_path}/server/archive", f"{repo}/wal")
    made.config.write_text(f'{text}\n[backup]\nrepo = "{repo}"\n')
    yield made
    if made.is_running:
        assert made.stop() == 0


@pytest.fixture
def typed(alone: Server, monkeypatch: pytest.MonkeyPatch) -> Admin:
    """Runs a verb on the machine of that server."""
    return lambda *words: run_admin(words, {"NEUMANN_CONFIG": str(alone.config)}, monkeypatch)


def write(typed: Admin, keys: str) -> None:
    for key in keys:
        assert typed("put", "t", key, "1").code == 0
    assert typed("archive-flush").code == 0


def check(typed: Admin, name: str, repo: Path, drill: Path) -> tuple[int, str]:
    words = (*CHECKS[name], "--data-dir", drill) if name == "wal-replay" else CHECKS[name]
    ended = typed(name, "--repo", repo, *words)
    return ended.code, ended.out + ended.err


@pytest.mark.parametrize("is_running", [True, False])
def test_a_history_without_a_log_is_no_archive(
    alone: Server, typed: Admin, tmp_path: Path, is_running: bool
) -> None:
    """Only the small history file was left. All checks ended with 0, and the drill with an empty cluster."""
    alone.start("--bootstrap")
    write(typed, "ab")
    if not is_running:
        alone.stop()
    for path in segment_files(str(alone.archive)):
        path.unlink()
    for name in CHECKS:
        code, said = check(typed, name, alone.archive.parent, tmp_path / "drill")
        assert code == 10 and "holds no log" in said, (name, said)
    assert not (tmp_path / "drill" / "raft").exists()


def test_the_newest_files_are_missing(alone: Server, typed: Admin, tmp_path: Path) -> None:
    """An archive can't know that its end is missing. The cluster knows."""
    alone.start("--bootstrap")
    write(typed, "ab")
    write(typed, "cd")
    for name in CHECKS:
        ended = check(typed, name, alone.archive.parent, tmp_path / name)
        assert ended[0] == 0, ended
    status = typed("cluster-status")
    assert status.code == 0 and f"{alone.archive.parent} is restorable up to 20" in status.out
    newest = segment_files(str(alone.archive))[-1]
    kept = newest.read_bytes()
    newest.unlink()
    for name in CHECKS:
        code, said = check(typed, name, alone.archive.parent, tmp_path / f"{name}-again")
        assert code == 4 and "the cluster has archived its log up to index" in said, (name, said)
    status = typed("cluster-status")
    assert status.code == 1 and status.out.startswith("DEGRADED a restore from"), status.out
    newest.write_bytes(kept)
    assert typed("cluster-status").code == 0


def test_the_archive_of_another_cluster(alone: Server, typed: Admin, archive: Path, tmp_path: Path) -> None:
    """The wrong place is mounted."""
    alone.start("--bootstrap")
    write(typed, "a")
    other = tmp_path / "other"
    other.mkdir()
    archive.rename(other / "wal")
    for name in ("wal-verify", "verify-checksums"):
        code, said = check(typed, name, other, tmp_path / "drill")
        assert code == 6 and "is the archive of cluster" in said


def test_a_new_place_without_the_logs_beginning(alone: Server, typed: Admin, tmp_path: Path) -> None:
    """archive_command was pointed at a new place, and every check said that all is well."""
    alone.start("--bootstrap")
    write(typed, "ab")
    repo, old = tmp_path / "new", alone.archive
    (repo / "wal").mkdir(parents=True)
    alone.config.write_text(alone.config.read_text().replace(str(old.parent), str(repo)))
    assert typed("reload").code == 0
    refused = typed("archive-check")
    assert refused.code == 4 and "a restore from" in refused.err and "alone can't begin" in refused.err
    assert typed("cluster-status").code == 1
    assert typed("snapshot").code == 0
    shutil.copytree(alone.data_dir / "raft" / "snapshots", repo / "snapshots", symlinks=True)
    shutil.copy(next(old.glob("*.history")), repo / "wal")
    checked = typed("archive-check")
    assert checked.code == 0 and "a new machine can restore from there" in checked.out
    assert typed("cluster-status").code == 0


def test_a_dry_run_does_not_count_the_snapshots_of_this_node(
    alone: Server, typed: Admin, tmp_path: Path
) -> None:
    """It said yes where another machine said no. The restore itself may begin with them."""
    alone.start("--bootstrap")
    write(typed, "ab")
    assert typed("snapshot").code == 0
    write(typed, "cd")
    alone.stop()
    replay = ("wal-replay", "--until", "latest")
    assert typed(*replay, "--dry-run").code == 0
    segment_files(str(alone.archive))[0].unlink()
    refused = typed(*replay, "--dry-run")
    assert refused.code == 4 and "alone is not enough for another machine" in refused.err
    assert typed(*replay, "--yes").code == 0


@pytest.mark.parametrize(("leader", "code"), [("", 8), ("n1", 0)])
def test_a_wait_for_a_leader_ends_with_0_only_if_there_is_one(
    admin: Admin, monkeypatch: pytest.MonkeyPatch, leader: str, code: int
) -> None:
    status = {"verdict": "DOWN" if not leader else "DEGRADED", "reason": "as it is", "leader": leader}
    monkeypatch.setattr("neumann.cli.http_client.Endpoint.get", lambda self, path: Reply(200, status, {}))
    assert admin("cluster-status", "--wait", "0.3", "--for", "leader").code == code


def test_a_cluster_status_does_not_wait_for_a_repository_that_hangs(
    alone: Server, typed: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    alone.start("--bootstrap")
    write(typed, "a")
    monkeypatch.setattr("neumann.cli.status._READ_TIMEOUT_S", 0.05)
    monkeypatch.setattr("neumann.cli.status._read_repo", lambda call, status: time.sleep(5))
    status = typed("cluster-status")
    assert status.code == 0 and "not read within 0.05 s" in status.out


def test_a_stopped_node_knows_what_was_archived(alone: Server, typed: Admin, tmp_path: Path) -> None:
    alone.start("--bootstrap")
    write(typed, "ab")
    write(typed, "cd")
    assert typed("snapshot").code == 0
    alone.stop()
    assert typed("wal-verify").code == 0
    for path in segment_files(str(alone.archive))[1:]:
        path.unlink()
    for name in ("wal-verify", "verify-checksums"):
        code, said = check(typed, name, alone.archive.parent, tmp_path / "drill")
        assert code == 4 and "the cluster has archived its log up to index" in said, (name, said)


def test_a_copy_of_the_cluster_has_archived_other_rows(
    alone: Server, typed: Admin, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both have one cluster id, one timeline and the same indexes. Only the rows tell them apart."""
    repo, copied, other = alone.archive.parent, tmp_path / "copied", tmp_path / "other"
    alone.start("--bootstrap")
    write(typed, "ab")
    alone.stop()
    for source in (alone.data_dir, repo):
        shutil.copytree(source, copied / source.name, symlinks=True)
    alone.start()
    write(typed, "c")
    alone.stop()
    repo.rename(other)
    shutil.rmtree(alone.data_dir)
    for source in (alone.data_dir, repo):
        (copied / source.name).rename(source)
    alone.start()
    write(typed, "d")
    for name in CHECKS:
        assert check(typed, name, repo, tmp_path / name)[0] == 0
        code, said = check(typed, name, other, tmp_path / f"{name}-again")
        assert code == 6 and "leads to other rows than the cluster's own" in said, (name, said)
    assert typed("cluster-status").code == 0
    alone.config.write_text(alone.config.read_text().replace(f'repo = "{repo}"', f'repo = "{other}"'))
    assert typed("cluster-status").code == 1

    proof = ("wal-replay", "--until", "latest", "--node-id", "drill", "--to")
    good = typed(*proof, tmp_path / "good", "--repo", repo)
    assert good.code == 0 and "the running cluster has the same 3 rows" in good.err
    monkeypatch.setattr("neumann.backup.restoring.check_rows", lambda place, catalog, said: None)
    bad = typed(*proof, tmp_path / "bad", "--repo", other)
    assert bad.code == 6 and "3 rows were restored, and they are not the 3 of the cluster" in bad.err, bad
