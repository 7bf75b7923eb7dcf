"""Probes the repository on a schedule, and compares what it finds with the leader's own log."""

from __future__ import annotations

import asyncio
import contextlib
import posixpath
from collections.abc import Callable
from typing import NamedTuple

from neumann.backup.archive import writer
from neumann.backup.files.repository import RepositoryFiles
from neumann.errors import NeumannError
from neumann.format.status import Problem
from neumann.node.protection import second_writer
from neumann.node.protection.failures import Failures
from neumann.node.protection.hedging import Calls
from neumann.node.protection.probe import Findings, probe
from neumann.node.protection.rivals import Rivals
from neumann.node.protection.stream import Stream
from neumann.node.replica.replica import Replica

_LOCAL_INTERVAL_S, _REMOTE_INTERVAL_S = 15.0, 60.0
_PATIENCE_S = 10.0
_UPLOAD_WAIT_S = 0.25


class View(NamedTuple):
    """The result of a probe that started at `started_s`, on the elapsed clock, and at `wall_ns`.

    `hole` is the first index that a restore of `latest` would not find, or 0. `fault` is a problem that only
    an operator can solve.
    """

    findings: Findings
    end: int
    hole: int
    fault: Problem | None
    started_s: float
    wall_ns: int


async def wait_for(event: asyncio.Event, timeout_s: float) -> None:
    """Wait until the event is set or the time is over, and clear the event."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    event.clear()


class Monitor:
    """`view` is the last result, and `changed` is set after each one."""

    def __init__(
        self,
        replica: Replica,
        location: str,
        repository: Callable[[], RepositoryFiles],
        stream: Stream,
        calls: Calls,
        failures: Failures,
    ) -> None:
        self.view: View | None = None
        self.changed = asyncio.Event()
        self.rivals = Rivals(replica, repository, stream, calls, failures)
        self._replica = replica
        self._history = replica.manifest.history
        self._location = location
        self._repository = repository
        self._stream = stream
        self._calls = calls
        self._failures = failures
        self._wanted = asyncio.Event()
        self._findings: Findings | None = None
        self._interval_s = _LOCAL_INTERVAL_S
        self._running_since_s: float | None = None
        self._failed_s = 0.0
        self._opened: RepositoryFiles | None = None
        self._opened_s = 0.0

    @property
    def now_s(self) -> float:
        """The elapsed clock, which also counts the time that the machine was suspended."""
        return self._replica.env.clock.elapsed_ns() / 1e9

    @property
    def is_stale(self) -> bool:
        """Whether the last result is too old to rely on."""
        since_s = self._running_since_s
        if self.view is None or (since_s is not None and self.now_s - since_s > _PATIENCE_S):
            return True
        return self.now_s - self.view.started_s > self._interval_s + 2 * _PATIENCE_S

    @property
    def conflict(self) -> Problem | None:
        """Why `latest` does not mean this timeline, or may not."""
        if (standing := self.rivals.standing) is None:
            cause = f"the leader is checking what `latest` means in {self._location}"
            return Problem("starting", cause, "wait a few seconds")
        return standing.problem

    async def refresh(self, age_s: float = 0.0) -> None:
        """Wait for a result or a failure that is at most this old now."""
        since_s = self.now_s - age_s

        def is_over() -> bool:
            is_fresh = self.view is not None and self.view.started_s >= since_s
            has_failed = "probe" in self._failures.steps and self._failed_s >= since_s
            return is_fresh or has_failed or self._failures.is_failing("upload")

        while not is_over():
            # A probe that is already running may be too old. It clears the request when it ends.
            self._wanted.set()
            await self._replica.waiters.until(lambda: is_over() or self._is_idle())

    def retry(self, age_s: float) -> None:
        """A caller is waiting, so end the backoff after a probe that failed more than this long ago."""
        if "probe" in self._failures.steps and self.now_s - self._failed_s > age_s:
            self._wanted.set()

    def _is_idle(self) -> bool:
        return self._running_since_s is None and not self._wanted.is_set()

    async def run(self) -> None:
        """Probe until cancelled. The stream goes first, because the RPO depends on it."""
        stream = self._stream
        while True:
            await self._replica.waiters.until(lambda: stream.is_attached and stream.lag_s is not None)
            self._running_since_s = self.now_s
            try:
                await self.probe()
                self._failures.clear("probe")
                pause_s = self._interval_s if self._findings and self._findings.is_complete else 0.0
            except NeumannError as error:
                self._failures.add("probe", error)
                stream.note_failure(error)
                self._failed_s, pause_s = self.now_s, self._failures.backoff_s("probe")
            finally:
                self._running_since_s = None
            self._wanted.clear()
            self.changed.set()
            self._replica.waiters.notify()
            await wait_for(self._wanted, pause_s)

    async def probe(self) -> None:
        """Probe once, and look for rivals."""
        replica, stream, before = self._replica, self._stream, self._findings
        started = self.now_s, replica.env.clock.wall_ns()
        commit_index, archived = replica.raft.commit_index, replica.state.archiving.through
        mark, opened = stream.mark(), self._take_opened()
        archive_timeout_s = replica.config.wal.archive_timeout

        def read() -> tuple[RepositoryFiles, Findings, bool]:
            repository, root = opened or self._repository(), replica.paths.root
            is_inside = self._location.startswith("/") and _is_inside(self._location, root)
            return (
                repository,
                probe(repository, self._history, commit_index, before, mark.uploaded, archive_timeout_s),
                is_inside,
            )

        repository, findings, is_inside = await self._calls.run(read, _PATIENCE_S)
        self._opened = repository
        stream.forget_uploads(mark)
        self._findings, capabilities = findings, repository.backend.capabilities
        self._interval_s = _REMOTE_INTERVAL_S if capabilities.parallel_reads > 1 else _LOCAL_INTERVAL_S
        if not findings.is_complete:
            return
        end = findings.end
        hole = end + 1 if end < archived or max(findings.segments, default=0) > end else 0
        fault = None
        if is_inside:
            cause = f"{self._location} is inside the data directory, and would be lost with it"
            fault = Problem("location", cause, writer.OWN_REPOSITORY)
        elif index := self._foreign_index(findings):
            stream.detach()
            error = await second_writer.record(replica, self._calls, repository.backend, index)
            fault = Problem("second-writer", error.message, error.remedy)
        elif findings.base is not None or findings.uses_parent:
            stream.reconcile(mark, findings)
        self.rivals.higher_backups = findings.higher
        if stream.is_hurried:  # a caller needs a look after that upload, and can then share this one
            await replica.waiters.until(lambda: stream.index >= commit_index, _UPLOAD_WAIT_S)
        await self.rivals.look()
        self.view = View(findings, end, hole, fault, *started)

    def _take_opened(self) -> RepositoryFiles | None:
        """The repository of the last probe, if that succeeded; None if this probe has to open it again.

        Opening a bucket costs a listing, so that happens once in each interval. Opening a directory checks
        its mount and links, so every probe does it."""
        opened, self._opened = self._opened, None
        is_recent = self.now_s - self._opened_s < self._interval_s
        if opened is not None and is_recent and not opened.backend.capabilities.directories:
            return opened
        self._opened_s = self.now_s
        return None

    def _foreign_index(self, findings: Findings) -> int:
        """An index at which the repository contradicts this node's log, or 0."""
        wal = self._replica.wal
        points = [findings.base.point if findings.base else None, *findings.segments.values()]
        ends = (point for point in points if point is not None and point.index >= wal.base.index)
        return next((point.index for point in ends if wal.end_at(point.index) != point), 0)

    # --- what the findings mean for a restore of `latest` ------------------------------------------

    def known_corruption(self) -> str:
        """The `corruption` that the last probe has found."""
        return self.corruption(self.view) if self.view is not None else ""

    def corruption(self, view: View) -> str:
        """Why `latest` cannot be restored from the repository, or is not known to be restorable; else ""."""
        base = view.findings.base
        if cold := view.findings.cold_backup:
            return (
                f"a lifecycle rule of the bucket has moved the manifest of backup {cold} in {self._location} "
                "to cold storage"
            )
        if base is None:
            return f"{self._location} has no complete backup of timeline {self._history.timeline}"
        if base.cold:
            return (
                f"a lifecycle rule of the bucket has moved {base.cold[0]}, which backup {base.backup} "
                f"in {self._location} needs, to cold storage"
            )
        if (verdict := view.findings.verdict(base.backup)).has_failed:
            return f"backup {base.backup} in {self._location} failed its last check: {verdict.problem}"
        return self._gap(view) or self.pending_check()

    def pending_check(self) -> str:
        """Describes the check of the base backup, if only that is needed to vouch for `latest`; else "".

        A listing cannot tell a modified table file from one that `cp -a` has moved to a new disk."""
        view = self.view
        if view is None or (base := view.findings.base) is None or not base.is_changed:
            return ""
        if view.findings.verdict(base.backup).has_failed or self._gap(view):
            return ""
        return f"backup {base.backup} in {self._location} is being checked: its files were moved or modified"

    def _gap(self, view: View) -> str:
        timeline = self._history.timeline
        lost = self._replica.archiving.archiver.given_up_through
        hole = view.hole or (lost if lost > view.end else 0)
        if not hole:
            return ""
        if (base := view.findings.base) is not None and not base.backup:
            # This is normal for a store that was written before it was protected, until its first backup.
            lack = f"{self._location} has no complete backup of timeline {timeline}"
            return f"{lack}, and its log cannot be replayed from index {hole} on"
        return f"the log of timeline {timeline} in {self._location} is missing or corrupt at index {hole}"

    def lack_of_files(self) -> str:
        """Like `corruption`, but the files of its ancestors may stand in for a timeline's first backup."""
        if (view := self.view) is None:
            return ""
        if self._replica.state.archiving.through < self._stream.lost_through:
            return f"a part of the log of timeline {self._history.timeline} was lost in {self._location}"
        if view.findings.lacks_log and self._stream.index <= view.end:  # The next upload ends this.
            return f"{self._location} has a backup, but no log"
        return self._gap(view) if view.findings.uses_parent else self.corruption(view)


def _is_inside(location: str, directory: str) -> bool:
    return f"{posixpath.realpath(location)}/".startswith(f"{posixpath.realpath(directory)}/")
