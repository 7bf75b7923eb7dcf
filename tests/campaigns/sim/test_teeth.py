"""The simulation finds planted bugs, because a checker that can't fail proves nothing.

Each test breaks one promise of the product, or of the disk below it. The simulation must find it within a few
seeds, under the kind of fault for which that promise matters.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any

import pytest

from neumann.errors import OutcomeUnknown, Unavailable
from neumann.format.message import Message
from neumann.node.forwarding import ForwardedWrites
from neumann.node.node import Node
from neumann.node.replica import proposer
from neumann.node.replica.ages import EntryAges
from neumann.raft.follower import Follower
from neumann.raft.state import State
from neumann.storage.store import helper_jobs
from neumann.storage.wal import recover
from tests.campaigns.sim.planted import found
from tests.sim import faults, scenario
from tests.sim.checkers.violation import Violation
from tests.sim.disk import SimFile

pytestmark = pytest.mark.release("planted")


def test_a_disk_that_does_not_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug 7: an answer was sent before its write was synced, and a crash undid the write."""
    monkeypatch.setattr(SimFile, "sync", lambda self: None)
    found("crash")


@pytest.mark.timeout(1800)
def test_pages_that_a_failed_fsync_has_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the log's syncs fail. With failures spread over all files, 30 seeds can miss this bug."""
    monkeypatch.setattr(faults, "_FILES_TO_FAIL", (".wal",))
    scenario.run(0, ("failed-sync", "crash"))  # Without the bug, these faults do no harm.
    monkeypatch.setattr(recover, "write_again", lambda file, begin, end: None)
    assert isinstance(found("failed-sync", "crash"), Violation)


def test_promises_before_they_are_durable(monkeypatch: pytest.MonkeyPatch) -> None:
    def send_at_once(self: State, target: str, message: Message) -> None:
        self.send(target, message)

    monkeypatch.setattr(State, "send_after_sync", send_at_once)
    assert isinstance(found("crash"), Violation)


def test_reads_that_nobody_confirmed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug 36: a node that only believed itself the leader answered reads."""
    read_stale = Node.submit_gets

    def submit_gets(self: Node, sink: Any, ids: Sequence[int], rows: Sequence[str], *, stale: bool) -> None:
        read_stale(self, sink, ids, rows, stale=True)

    monkeypatch.setattr(Node, "submit_gets", submit_gets)
    assert "read revision" in str(found("weather"))


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # locks held at the end
def test_time_that_passes_too_quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new leader takes rows for older than they are."""
    monkeypatch.setattr(EntryAges, "of", lambda self, index, now_ns: now_ns)
    assert "expired after" in str(found("crash"))


@pytest.mark.timeout(1800)
def test_a_write_that_is_sent_again(monkeypatch: pytest.MonkeyPatch) -> None:
    write_once = ForwardedWrites._commit

    async def write(self: ForwardedWrites, raw: bytes, timeout_s: float) -> tuple[int, int]:
        try:
            return await write_once(self, raw, timeout_s)
        except OutcomeUnknown:
            return await write_once(self, raw, timeout_s)

    monkeypatch.setattr(ForwardedWrites, "_commit", write)
    assert "in the log twice" in str(found("one-way"))


@pytest.mark.timeout(1800)
def test_not_done_where_nobody_knows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposer, "OutcomeUnknown", Unavailable)
    error = str(found("one-way"))
    assert "was told it was not" in error or "in the log twice" in error


@pytest.mark.timeout(1800)
def test_an_old_append_that_cuts_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug 17: a follower cuts whatever an old, shorter Append does not have."""
    append = Follower._append

    def cut_and_append(self: Follower, prev: Any, frames: Any) -> Any:
        matched, state = append(self, prev, frames), self._state
        end = max(matched.index, state.commit_index) if matched is not None else 0
        if frames and state.log.last.index > end and state.log.end_at(end) is not None:
            state.truncate_after(end)
        return matched

    monkeypatch.setattr(Follower, "_append", cut_and_append)
    found("weather")


@pytest.mark.timeout(1800)
def test_a_snapshot_that_is_not_of_its_marker(monkeypatch: pytest.MonkeyPatch) -> None:
    flush, calls = helper_jobs.flush, itertools.count(1)

    def flush_badly(disk: Any, params: Any) -> Any:
        if next(calls) % 7 == 0:
            forgotten = range(params["first"], params["first"] + 10)
            params = {**params, "skipped": [*params["skipped"], *forgotten]}
        return flush(disk, params)

    monkeypatch.setattr(helper_jobs, "flush", flush_badly)
    found("partition")
