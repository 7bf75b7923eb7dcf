"""A restore with helper processes gives the expected rows, and the same digest as one without them.

Helpers are child processes that write table files from log frames (FLUSH_FRAMES) and verify them (VERIFY).
The cut is the last entry that a restore applies.

`Cluster` (tests/support/histories.py) writes the log and the snapshots of a cluster without running a node,
and knows the rows at each index. Its `seal()` ends a log segment and archives it.
"""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from neumann.backup.archive.targets import parse_target
from neumann.backup.replay import content, replay
from neumann.env import helpers, worker
from neumann.errors import Corrupt, DiskFull, StorageFailed
from neumann.format import names
from neumann.format.command import encode_put
from neumann.format.frame import Kind
from neumann.format.table import Columns
from neumann.storage.store.helper_jobs import FLUSH_FRAMES, VERIFY
from neumann.storage.store.table_writer import write_runs
from tests.backup.restore.restoring import DISK, restore_options, run_restore
from tests.support.histories import Cluster, rows_in
from tests.support.process import own_children
from tests.support.tiers import in_release


@pytest.fixture(autouse=True)
def jobs(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Make even the smallest restore use two helpers, and yield the names of the jobs that they get.

    Afterwards, assert that no helper process is left.
    """
    submitted = []
    submit = helpers.Helpers.submit
    children_before = own_children()

    def record_and_submit(self: helpers.Helpers, function: str, params: Any) -> None:
        submitted.append(function)
        submit(self, function, params)

    monkeypatch.setattr(helpers.Helpers, "submit", record_and_submit)
    monkeypatch.setattr(helpers, "useful_count", lambda _: 2)
    monkeypatch.setattr(replay, "FLUSH_ROWS", 6)
    monkeypatch.setattr(replay, "FLUSHED_TABLES_MAX", 7)
    monkeypatch.setattr(content, "HELPED_ROWS", 0)
    yield submitted
    assert own_children() <= children_before


@pytest.mark.parametrize("seed", [0, 1, *in_release("long", range(2, 6))])
@pytest.mark.integration
def test_helpers_change_no_row(
    tmp_path: Path, jobs: list[str], monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """The log has conditions, deletes, batches, repetitions and pauses. The cut is inside a frame."""
    cluster = Cluster.fresh(DISK, str(tmp_path), seed)
    cluster.work(150)
    index = cluster.data(12).last - 3  # within a frame of 12 entries
    cluster.seal()
    target = parse_target(until_index=index)

    helped = run_restore(restore_options(target, cluster, f"{tmp_path}/helped"))
    assert set(jobs) == {FLUSH_FRAMES, VERIFY}
    assert rows_in(DISK, f"{tmp_path}/helped") == cluster.rows_at(index)

    monkeypatch.setattr(helpers, "useful_count", lambda _: 0)
    alone = run_restore(restore_options(target, cluster, f"{tmp_path}/alone"))
    assert alone.restored.digest == helped.restored.digest


def plain_puts(tmp_path: Path) -> Cluster:
    """Return a cluster that has archived 30 puts without conditions."""
    cluster = Cluster.fresh(DISK, str(tmp_path))
    for number in range(30):
        cluster.put(f"{number}", number)
    cluster.seal()
    return cluster


@pytest.mark.integration
def test_no_helper_gets_the_frame_of_the_cut(tmp_path: Path) -> None:
    """A helper would also write the entries after the cut. No condition keeps this frame from the helpers."""
    cluster = plain_puts(tmp_path)
    frame = cluster.write(Kind.DATA, [encode_put("cut", f"{number}", b"\x01") for number in range(10)])
    cluster.seal()

    run_restore(restore_options(parse_target(until_index=frame.first + 6), cluster, f"{tmp_path}/to"))
    assert [key for table, key in rows_in(DISK, f"{tmp_path}/to") if table == "cut"] == list("0123456")


@pytest.mark.integration
def test_a_helper_that_dies_changes_nothing(tmp_path: Path) -> None:
    cluster = plain_puts(tmp_path)
    options = restore_options(parse_target(until="latest"), cluster, f"{tmp_path}/to")
    submit = helpers.Helpers.submit
    others = own_children()

    def submit_and_kill_helpers(*job: Any) -> None:
        submit(*job)
        for pid in own_children() - others:
            os.kill(pid, signal.SIGKILL)

    with pytest.MonkeyPatch.context() as patch, pytest.raises(StorageFailed, match="run it again"):
        patch.setattr(helpers.Helpers, "submit", submit_and_kill_helpers)
        run_restore(options)

    assert not list((tmp_path / "to").rglob("*.table"))

    run_restore(options)
    assert rows_in(DISK, f"{tmp_path}/to") == cluster.rows


@pytest.mark.parametrize(("keys", "cause"), [("abcd", "invalid table file header"), ("cdba", "out of order")])
def test_a_bad_table_is_found(tmp_path: Path, keys: str, cause: str) -> None:
    """Only the helper reads the first bytes of a table. Rows out of order would keep a merge from ending."""
    ref = write_runs(DISK, str(tmp_path), [Columns(list(keys), [b"1"] * 4, [1] * 4, [1] * 4)], 1000)
    assert ref is not None
    with (tmp_path / names.table_name(ref.digest)).open("r+b") as file:
        file.write(b"X")
    manifest = Cluster.fresh(DISK, str(tmp_path)).manifest._replace(tables=(ref,))

    with pytest.raises(Corrupt, match=cause):
        content.read_content(DISK, str(tmp_path), manifest)


@pytest.mark.integration
def test_a_helper_dies_with_its_command() -> None:
    """The helper must exit when its parent is killed, even if it does not see the end of its input.

    A busy helper would not see it. To simulate that, the parent passes its end of the channel to this test,
    which keeps it open.
    """
    script = f"""
import signal, socket
from neumann.env.helpers import Helpers
helper = Helpers(1)
helper.submit({VERIFY!r}, {{"tables": []}})
helper.results()
socket.send_fds(socket.socket(fileno=0), [b"."], [each.fileno() for each in helper._channels.values()])
signal.pause()
"""

    ours, theirs = socket.socketpair()
    streams = {"stdin": theirs, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with ours, theirs, subprocess.Popen([sys.executable, "-c", script], **streams) as command:
        theirs.close()
        [channel] = socket.recv_fds(ours, 1, 1)[1]
        with socket.socket(fileno=channel):
            command.kill()
            # The helper has inherited stderr, so this returns only once it has exited too.
            assert command.communicate(timeout=60) == (b"", b"")


@pytest.mark.parametrize(
    "setup",
    ["helpers.priority.lower()", "os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])"],
    ids=["low priority", "one core"],
)
def test_idle_work_and_one_core_take_no_helper(setup: str) -> None:
    script = f"import os; from neumann.env import helpers; {setup}; "
    script += "print(helpers.useful_count(helpers.RealDisk()))"
    assert subprocess.check_output([sys.executable, "-c", script]) == b"0\n"


@pytest.mark.parametrize(("cores", "count"), [(2, 2), (64, 2)])
def test_more_cores_take_up_to_two_helpers(cores: int, count: int) -> None:
    script = f"import os; from neumann.env import helpers; os.sched_getaffinity = lambda _: range({cores}); "
    script += "print(helpers.useful_count(helpers.RealDisk()))"
    assert int(subprocess.check_output([sys.executable, "-c", script])) == count


@pytest.mark.integration
def test_a_full_disk_under_a_helper_has_a_remedy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # Prefix the helper's program with a line that sends its writes to /dev/full.
    full = "import os; os.pwrite = lambda _, data, at: os.write(os.open('/dev/full', os.O_WRONLY), data); "
    monkeypatch.setattr(worker, "PROGRAM", full + worker.PROGRAM)

    with pytest.raises(DiskFull, match="what was there is unchanged; free disk space"):
        run_restore(restore_options(parse_target(until="latest"), plain_puts(tmp_path), f"{tmp_path}/to"))
