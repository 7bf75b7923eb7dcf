"""`latest` is refused if only a record or a manifest is left of the newest timeline."""

import shlex
import shutil

import pytest

import neumann.sync
from neumann import Repository
from neumann.backup import verify
from neumann.backup.files.extent import note_log
from neumann.backup.files.header_cache import remember_log
from neumann.backup.files.probe_cache import ProbeCache
from neumann.backup.files.repository import BACKUP
from neumann.errors import ArchiveGap
from tests.backup.months import Months
from tests.support.cli import run_admin

TRACES = {
    "extent": "records/log/extent.json",
    "headers": "records/log/headers.json",
    "probe": "records/log/seals-*",
    "backup": "records/backup/*",
    "check": "records/check/*",
    "manifest": "snapshots/*/manifest",
}


def partial_copy(root, trace):
    """A repository with all of a first run, and only this trace of a second one."""
    months = Months(root)
    months.pass_days(1)
    copy = shutil.copytree(months.path, root / "copy", symlinks=True)
    months.restore(months.cluster.archived_end.last)
    months.pass_days(1)
    repository, manifest = months.repository(), months.cluster.manifest
    note_log(repository)
    remember_log(repository)
    ProbeCache().write(repository, manifest.history.timeline)
    repository.write_record(BACKUP, manifest.snapshot_id, {"timeline": str(manifest.history.timeline)})
    for path in months.path.glob(TRACES[trace]):
        target = copy / path.relative_to(months.path)
        target.parent.mkdir(exist_ok=True)
        shutil.copy(path, target)
    return Repository(copy)


def follow(remedy, monkeypatch, *more):
    words = shlex.split(remedy.rpartition("neumann-admin")[2])
    assert run_admin([*words, *more], {}, monkeypatch).code == 0


@pytest.mark.parametrize("trace", TRACES)
def test_each_trace_refuses_latest_until_a_restore_accepts_the_loss(tmp_path, monkeypatch, trace):
    monkeypatch.setattr(verify, "_RECHECK_S", 0)
    repository = partial_copy(tmp_path, trace)
    for _ in range(2):  # it never becomes a known loss
        assert not repository.verify().ok
    with pytest.raises(ArchiveGap) as refused:
        repository.restore(tmp_path / "restored", until="latest")
    chosen = repository.restore(tmp_path / "chosen", until="latest", timeline="1-", dry_run=True)
    assert chosen.index == refused.value.detail["last_index"]
    follow(refused.value.remedy, monkeypatch, "--make-latest")
    assert repository.restore(tmp_path / "later", until="latest").rows == 2


def test_retiring_the_lost_timeline_accepts_the_loss(tmp_path, monkeypatch):
    repository = partial_copy(tmp_path, "probe")
    [problem] = repository.verify("quick").problems
    follow(problem.remedy, monkeypatch)
    assert repository.verify().ok
    assert repository.restore(tmp_path / "restored", until="latest").rows == 2
    follow(problem.remedy, monkeypatch, "--undo")
    assert not repository.verify("quick").ok


@pytest.mark.integration
def test_the_directory_of_the_previous_run_is_not_served(tmp_path, monkeypatch):
    def start(name):
        return neumann.sync.open(tmp_path / name, protect=repo, restore_if_missing=True, timeout_s=60)

    (repo := tmp_path / "repo").mkdir()
    for run in ("first", "second"):
        earlier = set(repo.glob("wal/*"))
        with start(run) as db:
            db.put("t", run, 1)
            db.backup(repo)
    for path in set(repo.glob("wal/*")) - earlier:
        path.unlink()
    with pytest.raises(ArchiveGap) as refused, start("first"):
        pass
    follow(refused.value.remedy, monkeypatch)
    with start("first") as db:
        assert [row.key for row in db.scan("t")] == ["first"]
