"""The simulation finds planted bugs, because a checker that can't fail proves nothing.

Each test patches the product, or the disk below it, to break one guarantee. `run_until_failure` then
simulates clusters under the kinds of faults for which that guarantee matters (tests/sim/faults.py). It
returns the first error, and fails the test if all of its seeds pass. A Violation comes from the simulation's
checkers. tests/known_bugs.py lists the numbered bugs.
"""

import itertools
from collections.abc import Sequence
from typing import Any

import pytest

from neumann.errors import Corrupt, OutcomeUnknown, Unavailable
from neumann.format.message import Message
from neumann.node.forwarding import ForwardedWrites
from neumann.node.node import Node
from neumann.node.replica import proposer
from neumann.node.replica.ages import EntryAges
from neumann.raft.follower import Follower
from neumann.raft.state import RaftState
from neumann.storage.store import helper_jobs
from neumann.storage.wal import recover
from tests.campaigns.sim.planted import run_until_failure
from tests.sim import faults, scenario
from tests.sim.checkers.violation import Violation
from tests.sim.disk import SimFile

pytestmark = pytest.mark.release("planted")


def test_a_disk_that_does_not_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug 7: an answer was sent before its write was synced, and a crash undid the write."""
    monkeypatch.setattr(SimFile, "sync", lambda self: None)
    run_until_failure("crash")


@pytest.mark.timeout(1800)
def test_pages_that_a_failed_fsync_has_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the log's syncs fail. With failures spread over all files, 30 seeds can miss this bug."""
    monkeypatch.setattr(faults, "_FILES_TO_FAIL", (".wal",))
    scenario.run(0, ("failed-sync", "crash"))  # Without the bug, these faults do no harm.

    monkeypatch.setattr(recover, "write_again", lambda file, begin, end: None)
    # A node can also refuse its own damaged log, which ends a seed before a checker has seen the loss.
    assert isinstance(run_until_failure("failed-sync", "crash", skipping=(Corrupt,)), Violation)


def test_promises_before_they_are_durable(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node sends its votes and acknowledgements without waiting for the sync."""

    def send_at_once(self: RaftState, target: str, message: Message) -> None:
        self.send(target, message)

    monkeypatch.setattr(RaftState, "send_after_sync", send_at_once)

    assert isinstance(run_until_failure("crash"), Violation)


def test_reads_that_nobody_confirmed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug 36: a node that only believed itself the leader answered reads."""
    submit_gets = Node.submit_gets

    def submit_as_stale(
        self: Node, sink: Any, ids: Sequence[int], rows: Sequence[str], *, stale: bool
    ) -> None:
        submit_gets(self, sink, ids, rows, stale=True)

    monkeypatch.setattr(Node, "submit_gets", submit_as_stale)

    assert "read revision" in str(run_until_failure("weather"))


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # locks held at the end
def test_time_that_passes_too_quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new leader overestimates the age of rows, and so expires them early."""
    monkeypatch.setattr(EntryAges, "of", lambda self, index, now_ns: now_ns)
    assert "expired after" in str(run_until_failure("crash"))


@pytest.mark.timeout(1800)
def test_a_write_that_is_sent_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node forwards a write again if its outcome is unknown, although it may have been applied."""
    write_once = ForwardedWrites._commit

    async def write_with_retry(self: ForwardedWrites, raw: bytes, timeout_s: float) -> tuple[int, int]:
        try:
            return await write_once(self, raw, timeout_s)
        except OutcomeUnknown:
            return await write_once(self, raw, timeout_s)

    monkeypatch.setattr(ForwardedWrites, "_commit", write_with_retry)

    assert "in the log twice" in str(run_until_failure("one-way"))


@pytest.mark.timeout(1800)
def test_an_unknown_outcome_that_is_reported_as_a_refusal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposer, "OutcomeUnknown", Unavailable)

    error = str(run_until_failure("one-way"))
    assert "was told it was not" in error or "in the log twice" in error


@pytest.mark.timeout(1800)
def test_an_old_append_that_cuts_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug 17: a follower truncates the entries that an old, shorter Append does not have."""
    append = Follower._append

    def append_and_truncate(self: Follower, prev: Any, frames: Any) -> Any:
        matched = append(self, prev, frames)

        # Truncate after the Append's last frame, but keep what is committed.
        state = self._state
        end = max(matched.index, state.commit_index) if matched is not None else 0
        if frames and state.log.last.index > end and state.log.end_at(end) is not None:
            state.truncate_after(end)
        return matched

    monkeypatch.setattr(Follower, "_append", append_and_truncate)

    run_until_failure("weather")


@pytest.mark.timeout(1800)
def test_a_snapshot_that_is_not_of_its_marker(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every seventh flush omits its first ten entries, so the snapshot is not the state at its marker."""
    flush = helper_jobs.flush
    calls = itertools.count(1)

    def flush_badly(disk: Any, params: Any) -> Any:
        if next(calls) % 7 == 0:
            forgotten = range(params["first"], params["first"] + 10)
            params = {**params, "skipped": [*params["skipped"], *forgotten]}
        return flush(disk, params)

    monkeypatch.setattr(helper_jobs, "flush", flush_badly)

    run_until_failure("partition")
