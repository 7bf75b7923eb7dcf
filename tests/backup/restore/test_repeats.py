"""A restore that runs again: after a kill, after success, after new writes, and to a later moment."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from neumann.backup.archive.targets import parse_target
from neumann.env.disk import RealDisk
from neumann.errors import NeumannError, RefusedByState
from tests.backup.restore.restoring import by_time, own, request, run_restore
from tests.support.histories import Cluster, make_env, rows_in
from tests.support.restores import plan_restore

DISK = RealDisk()


def test_to_resumes_after_a_kill_and_knows_its_own_result(tmp_path: Path) -> None:
    """Bug: the debris of a killed restore in the new directory was refused with `is not empty`."""
    cluster = Cluster.fresh(DISK, str(tmp_path), 10)
    cluster.put("a", 1)
    cluster.seal()
    to = tmp_path / "r"
    (to / "scratch" / "restore" / "store").mkdir(parents=True)
    (to / "scratch" / "restore" / "store" / "half").write_text("written")
    (to / "lock").write_text("")
    wanted = request(parse_target(until_index=1), cluster, str(to))
    assert not run_restore(wanted).already
    assert run_restore(wanted).already
    other = request(parse_target(until_index=2), cluster, str(to))
    for refused in (other, wanted.replace(again=True)):
        with pytest.raises(RefusedByState) as refusal:
            run_restore(refused)
        assert refusal.value.detail["reason"] == "not_empty"
    assert rows_in(DISK, str(to)) == cluster.rows_at(1)


def test_a_repeat_reports_that_the_directory_has_advanced(tmp_path: Path) -> None:
    """Bug: the message was `is at this point`, although the directory had taken writes since."""
    cluster = Cluster.fresh(DISK, str(tmp_path), 1)
    cluster.put("kept", 1)
    reached = cluster.put("last", 2)
    cluster.put("mistake", 3)
    cluster.seal()
    wanted = request(parse_target(until_index=reached.last), cluster)
    run_restore(wanted)
    rows = rows_in(DISK, cluster.root)
    again = run_restore(wanted)
    assert again.already
    assert not again.has_advanced
    written = Cluster.restored(cluster, cluster.root, rows).put("since", 4)
    again = run_restore(wanted)
    assert again.already
    assert again.has_advanced
    assert again.end_index == written.last
    anew = run_restore(wanted.replace(again=True, timeline=own(cluster)))
    assert not anew.already
    assert rows_in(DISK, cluster.root) == rows


@pytest.mark.parametrize(
    ("gone", "what", "is_to"),
    [
        ("store", "holds no state", False),
        ("store", "holds no state", True),
        ("store/*.table", "is missing", False),
        ("raft/vote", "vote is missing", False),
        ("raft/wal/*.wal", "does not hold the log after", False),
    ],
)
def test_what_was_restored_and_is_not_there_is_not_called_restored(
    tmp_path: Path, gone: str, what: str, is_to: bool
) -> None:
    """Bug: only raft/restored was read. Without store/ or the log, from which no node can start, the answer
    was still `already restored, nothing was changed` and exit code 0."""
    cluster = Cluster.fresh(DISK, str(tmp_path), 1)
    cluster.put("a", 1)
    cluster.snapshot(f"{cluster.archive}-snapshots")
    cluster.put("b", 2)
    cluster.seal()
    wanted = request(parse_target(until="latest"), cluster, f"{tmp_path}/r" if is_to else "")
    run_restore(wanted)
    root = Path(wanted.destination.root)
    for path in root.glob(gone):
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    left = sorted(root.rglob("*"))
    wanted = wanted.replace(target=parse_target(until_index=cluster.archived_end.last))
    with pytest.raises(RefusedByState, match=f"is not intact: .*{what}") as refused:
        run_restore(wanted)
    assert sorted(root.rglob("*")) == left
    if is_to:
        assert "new directory" in refused.value.remedy
    else:
        assert "--again" in refused.value.remedy
        assert not run_restore(wanted.replace(again=True)).already
        assert rows_in(DISK, str(root)) == cluster.rows
        assert run_restore(wanted).already


def test_a_restore_that_ended_too_early_names_the_older_timeline(tmp_path: Path) -> None:
    """Bug: after a restore to a time that was too early, a later one was refused as `after the archive's
    end` or `no entry`. But the archive has it, on the older timeline. A time finds it by itself; for an entry
    and a name, the remedy names that timeline."""
    cluster = Cluster.fresh(DISK, str(tmp_path), 1)
    frames = [cluster.put(f"k{number}", number) for number in range(6)]
    cluster.seal("good")
    run_restore(request(parse_target(until_index=2), cluster))
    left = own(cluster)
    planned = plan_restore(make_env(DISK), request(by_time(frames[3].time_ns), cluster))
    assert planned.path.origin[1] == 4
    for target in (parse_target(until_index=4), parse_target(until_name="good")):
        with pytest.raises(NeumannError) as refused:
            run_restore(request(target, cluster))
        assert f"--timeline {left}" in refused.value.remedy
        assert refused.value.exit_code in (2, 3)
    latest = plan_restore(make_env(DISK), request(parse_target(until="latest"), cluster))
    assert any(f"--timeline {left}" in note for note in latest.notes)
    beyond = request(parse_target(until_index=99), cluster)
    with pytest.raises(NeumannError) as refused:
        run_restore(beyond)
    assert "--timeline" not in refused.value.remedy
    run_restore(request(parse_target(until_index=4), cluster, timeline=left))
    assert rows_in(DISK, cluster.root) == cluster.rows_at(4)
