"""Protection during one term of one leader: it repairs the repository, takes backups, and reports the status.

All decisions rest on the last probe, so a new leader needs nothing from the old one.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import replace
from typing import Any, NamedTuple

from neumann.backends.base import Backend
from neumann.backends.location import normalize
from neumann.backup.archive import writer
from neumann.backup.files.access import open_repository
from neumann.backup.files.check_records import DRILL, Check
from neumann.backup.files.repository import RepositoryFiles
from neumann.errors import Corrupt, NeumannError, RefusedByState, WrongHistory
from neumann.format import names
from neumann.format.limits import ENCRYPTION_LEVEL
from neumann.format.status import Problem, ProtectionStatus, RestorableWindow, StepResult
from neumann.node import status
from neumann.node.node import Node
from neumann.node.protection import helper_jobs
from neumann.node.protection.failures import ACCESS_STEPS, Failure, Failures
from neumann.node.protection.hedging import Calls
from neumann.node.protection.monitor import Monitor, View, wait_for
from neumann.node.protection.stream import Stream
from neumann.node.replica.replica import Replica
from neumann.remedy import admin_command
from neumann.storage.wal import SegmentInfo

_log = logging.getLogger("neumann.protection")
LAG_S_MAX = 5.0
"""For SAFE, in addition to `upload_interval`."""
_FRESH_S, _REFRESH_S = 3.0, 2.5
_HISTORY_PATIENCE_S = 3.0
_SCHEDULE_S = 1.0
_QUICK_ATTEMPTS, _QUICK_PAUSE_S_MAX, _SLOW_PAUSE_S = 12, 20.0, 600.0
_SNAPSHOT_TIMEOUT_S = 3600.0
_ARCHIVER_FAILURES_MAX = 3
_AUTOMATIC = f"the leader is repairing this; to follow it: {admin_command('status', '--wait', 300)}"
_CHECK_STORAGE = "check that the leader can reach and write the repository: neumann-admin archive-check"
_USES_PARENT = "a restore depends on the files of the earlier timeline"
_WAIT = f"wait a few seconds: {admin_command('status', '--wait', 30)}"


class _Verified(NamedTuple):
    backup: str
    started_s: float


class Leadership:
    """It runs from its construction until `cancel`."""

    def __init__(self, node: Node, replica: Replica, calls: Calls) -> None:
        self.replica = replica
        self.term = replica.raft.term
        self.settings = node.config.backup
        self.location = normalize(self.settings.protect, "[backup] protect")
        self._node = node
        self._history = replica.manifest.history
        self._clock = node.env.clock
        self._calls = calls
        self._opened: Backend | None = None
        self._failures = Failures(replica.metrics.protected)
        self.stream = Stream(replica, self._backend, calls, self._failures)
        self._monitor = Monitor(replica, self.location, self._repository, self.stream, calls, self._failures)
        self._is_requested = False
        self._steps: list[tuple[str, str]] = []
        """What remains to do after a backup: (step, backup id)."""
        self._last_step = ""
        self._has_expired = False
        self._verified: _Verified | None = None
        """The last backup that this leader took and verified, and when it started, on the elapsed clock."""
        self._backup_started_s = 0.0
        self._failed_backup: StepResult | None = None
        self._reuploaded: set[str] = set()
        self._has_listed = self._is_listing_due = False
        watch = self._monitor
        loops = self._stream_log, watch.run, watch.rivals.run, self.stream.clean, self._maintain
        self._tasks = [asyncio.get_running_loop().create_task(self._keep_running(loop)) for loop in loops]

    def serves(self, replica: Replica | None) -> bool:
        """Whether this is the work for that replica and the repository that it is configured with now."""
        now, own = self._node.config.backup, self.settings
        is_same = (now.protect, now.encryption_key_file) == (own.protect, own.encryption_key_file)
        return replica is self.replica and is_same

    def is_current(self, replica: Replica | None) -> bool:
        """Whether it serves that replica, and its term has not ended."""
        return self.serves(replica) and self.term == self.replica.raft.term

    def cancel(self) -> list[asyncio.Task[None]]:
        """Stop all work, and return the tasks that are ending. Each step may be interrupted at any point."""
        for task in self._tasks:
            task.cancel()
        return self._tasks

    def _backend(self) -> Backend:
        """Blocks: the first call reads whether the repository is encrypted."""
        if self.settings.encryption_key_file and self.replica.state.feature_level < ENCRYPTION_LEVEL:
            raise RefusedByState(
                "nothing is uploaded: an encrypted repository needs this release on all members",
                remedy="upgrade every member, then run neumann-admin snapshot",
            )
        self._opened = self._opened or helper_jobs.open_backend(self._node.env, self.settings, self.location)
        return self._opened

    def _repository(self) -> RepositoryFiles:
        return open_repository(self._node.env, self.location, self.settings.encryption_key_file)

    async def _keep_running(self, loop: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """An unexpected error is a bug. It must neither end protection nor leave the verdict SAFE."""
        while True:
            try:
                await loop()
            except Exception as error:
                _log.exception("an unexpected error in %s", loop.__name__)
                remedy = "restart the leader, and report this bug with its log"
                self._failures.add("internal", NeumannError(repr(error), remedy=remedy))
                self.stream.detach()
            await asyncio.sleep(_QUICK_PAUSE_S_MAX)
            self._failures.clear("internal")

    # --- the log -----------------------------------------------------------------------------------

    async def _stream_log(self) -> None:
        replica = self.replica
        await replica.waiters.until(
            lambda: replica.state.archiving.on and replica.archiving.archiver.has_history
        )
        await self.stream.run()

    async def upload(self, path: str, name: str) -> None:
        """Upload a file for the archiver."""
        if names.parse_history(name) is None:
            await self.stream.upload_segment(path, name)
            return
        # The log records the archive only with its first segment, and a short run may end before that.
        archiver = self.replica.archiving.archiver
        is_new = not archiver.may_have_archived(name, self.location)
        try:
            await self._calls.run(
                lambda: writer.ensure_history(self._backend(), self._history, is_new=is_new),
                _HISTORY_PATIENCE_S,
            )
        except NeumannError as error:
            self._failures.add("upload", error)
            raise
        archiver.note(name, self.location)
        self._failures.clear("upload")

    async def flush(self) -> None:
        """Before a shutdown: wait until the repository can restore what is committed, or a step fails. A
        single node also takes, verifies and expires an overdue backup, because it may never run for longer.
        The caller limits the time."""
        through = self.replica.raft.commit_index
        self.stream.is_hurried = True
        is_alone = len(self.replica.raft.voters) == 1
        verified = self._verified
        if is_alone:
            await self._monitor.refresh(_FRESH_S)  # files may have been lost since the last probe

        def is_over() -> bool:
            if not self.replica.leads or any(map(self._failures.is_failing, self._failures.steps)):
                return True
            view = self._monitor.view
            if view is None or self.stream.index < through or self.stream.has_garbage:
                return False
            is_due = self._verified is verified and self._is_overdue(view)  # one backup is enough
            is_sealing = not self.stream.is_confirmed and self.replica.state.pause is None
            is_busy = is_sealing or (is_alone and (is_due or self._steps))
            return view.fault is not None or not (is_busy or self._corruption(view))

        await self.replica.wait_until(is_over)

    def needs_overtime(self) -> bool:
        """Whether only the first backup of an automatically restored store, its check or expiry is left. Each
        run of a job without a volume starts these again, so it might never finish them."""
        is_unfinished = bool(self._last_step) and not self._has_expired
        is_uploaded = self.stream.index >= self.replica.applier.lag.last_write_index
        return self._history.records[-1].is_automatic and is_unfinished and is_uploaded

    async def finish(self, through: int) -> None:
        """Upload the log through this index, after `cancel`."""
        if self.replica.state.archiving.through <= self._history.base.index:
            await self.upload("", names.history_name(self._history.timeline))
        await self.stream.finish(through)
        if (view := self._monitor.view) is not None and view.findings.uses_parent:
            _log.warning("stopping before the first backup since the restore: %s", _USES_PARENT)
        elif corruption := self._known_corruption():
            _log.warning("stopping, and the latest state cannot be restored yet: %s", corruption)
        elif self._steps and len(self.replica.raft.voters) == 1:
            _, backup = self._steps[0]
            _log.warning(
                "stopping before backup %s was verified and old ones expired; if this repeats, "
                "keep the store open for longer, or run %s and %s",
                backup,
                admin_command("backup-verify", "--repo", self.location),
                admin_command("expire", "--repo", self.location, "--confirm"),
            )

    async def confirm(self) -> None:
        """After `finish`: find out whether a restore of `latest` reaches what was uploaded."""
        if self._monitor.is_stale or self._lack_of_files() or "probe" in self._failures.steps:
            await self._monitor.probe()
            self._failures.clear("probe")
        else:
            await self._monitor.rivals.look()
        if (error := self._failures.error("timelines")) is not None:
            raise error

    def _known_corruption(self) -> str:
        return self._corruption(self._monitor.view) if self._monitor.view is not None else ""

    # --- repairs and backups -----------------------------------------------------------------------

    def request_backup(self) -> None:
        """Take a backup now."""
        self._is_requested = True
        self._monitor.changed.set()

    async def _maintain(self) -> None:
        attempts = 0
        while True:
            await wait_for(self._monitor.changed, _SCHEDULE_S)
            view = self._monitor.view
            if view is None or self._is_blocked(view):
                continue
            self._publish(view)
            if (work := self._next_work(view)) is None:
                attempts = 0
                continue
            step, run = work
            self._last_step = step
            self._is_requested &= step != "backup"
            try:
                await run()
                self._failures.clear(step)
            except NeumannError as error:
                if not self.replica.leads:
                    continue
                self._failures.add(step, error)
                if step == "backup":
                    self._failed_backup = StepResult("", self._clock.wall_ns(), str(error))
            await self._monitor.refresh()
            if self._steps and step not in self._failures.steps:
                continue
            # A repair that never helps must not fill the repository with backups.
            attempts = attempts + 1 if step in self._failures.steps or self._known_corruption() else 0
            if attempts > 1:
                await self._pause(attempts)

    async def _pause(self, attempts: int) -> None:
        pause_s = (
            min(2.0 ** (attempts - 2), _QUICK_PAUSE_S_MAX) if attempts < _QUICK_ATTEMPTS else _SLOW_PAUSE_S
        )
        until_s, failures = self._monitor.now_s + pause_s, self._failures
        recoveries = failures.recoveries  # the end of an outage is the best time for another attempt
        while self._monitor.now_s < until_s and not self._is_requested and failures.recoveries == recoveries:
            await asyncio.sleep(_SCHEDULE_S)

    def _is_blocked(self, view: View) -> bool:
        """Whether nothing may be written now."""
        is_foreign = view.fault is not None and view.fault.step == "second-writer"
        is_unreadable = not self.stream.is_attached or "probe" in self._failures.steps
        return is_foreign or is_unreadable or not self.replica.leads or self.replica.state.ended is not None

    def _next_work(self, view: View) -> tuple[str, Callable[[], Coroutine[Any, Any, None]]] | None:
        base = view.findings.base
        if base is not None and base.is_changed:
            return "verify", lambda: self._verify(base.backup)
        if self._steps and base is not None and self._steps[0] == ("verify", base.backup):
            return "verify", lambda: self._verify(base.backup)
        if segments := self._segments_to_repair(view):
            return "repair", lambda: self._upload_again(segments)
        is_needed = self._corruption(view) or self._is_requested
        if (
            not is_needed
            and base is not None
            and self._is_backup_due(view)
            and self._lacks_only_a_check(view)
        ):
            self._steps = [("expire", base.backup)]
            return "verify", lambda: self._verify(base.backup)
        # Backups may be due all the time, and expiry may fail all the time. Neither must starve the other.
        is_expiry_next = self._steps and self._last_step != "expire"
        if is_needed or (self._is_backup_due(view) and not is_expiry_next):
            return "backup", self._back_up
        if self._steps:
            return "expire", self._expire
        # A probe that found no cache is the first in an old repository, which has no stored listing either.
        if self._is_listing_due or (
            view.findings.read_files > helper_jobs.LARGE_FILES and not self._has_listed
        ):
            return "list", self._list
        for step in ("backup", "verify", "repair"):  # nothing needs them any more
            self._failures.clear(step)
        self._reuploaded.clear()
        return None

    def _corruption(self, view: View) -> str:
        """Why `latest` cannot be restored from the repository, or ""."""
        base = view.findings.base
        if base is None:
            return f"{self.location} has no complete backup of timeline {self._history.timeline}"
        if base.is_changed:
            return f"a table file of backup {base.backup} has changed in {self.location}"
        if (check := view.findings.last_check(base.backup)) is not None and check.error:
            return f"backup {base.backup} failed its last check: {check.error}"
        return self._gap(view)

    def _gap(self, view: View) -> str:
        timeline = self._history.timeline
        lost = self.replica.archiving.archiver.given_up_through
        if hole := view.hole or (lost if lost > view.end else 0):
            return f"the log of timeline {timeline} in {self.location} is missing or corrupt at index {hole}"
        return ""

    def _segments_to_repair(self, view: View) -> list[SegmentInfo]:
        """The missing and corrupt segments, if this node still has them all and has not tried in vain."""
        wal, findings = self.replica.wal, view.findings
        if not view.hole or findings.base is None or view.hole <= wal.base.index:
            return []
        missing = [
            segment
            for segment in wal.segments()
            if view.hole <= segment.first_index <= segment.last_index <= self.replica.state.archiving.through
            and findings.segments.get(segment.first_index) is None
        ]
        return [] if any(segment.name in self._reuploaded for segment in missing) else missing

    async def _upload_again(self, segments: list[SegmentInfo]) -> None:
        for segment in segments:
            self._reuploaded.add(segment.name)
            await self.stream.upload_segment(segment.path, segment.name)
            _log.warning("uploaded %s again: it was missing or corrupt in %s", segment.name, self.location)

    def _is_backup_due(self, view: View) -> bool:
        config = self._node.config.backup
        if not config.backup_every:
            return False
        ages = self._verified_ages_s(view)
        return min(ages, default=config.backup_every) >= config.backup_every or (
            0 < config.backup_log_bytes < view.findings.log_bytes
        )

    def _is_overdue(self, view: View) -> bool:
        """Whether a shutdown waits for a backup or its check. A new store with little log needs neither."""
        config, findings = self._node.config.backup, view.findings
        return self._is_backup_due(view) and (
            bool(findings.base and findings.base.backup)
            or config.backup_every <= self._backup_age_s(view)
            or 0 < config.backup_log_bytes < findings.log_bytes
        )

    def _lacks_only_a_check(self, view: View) -> bool:
        """Whether the newest backup is unverified, as after a restart in between. An old one gets one
        attempt, or runs that only have time for a backup would never verify any."""
        base = view.findings.base
        if base is None or not base.backup or view.findings.last_check(base.backup) is not None:
            return False
        age_s = (self._clock.wall_ns() - base.time_ns) / 1e9
        return not self._last_step or 0 <= age_s < self._node.config.backup.backup_every

    def _verified_ages_s(self, view: View) -> list[float]:
        """The age of the newest verified backup, by each clock that can tell. After a clock was wrong, the
        backup's own time may never look right."""
        if (verified := self._newest_verified(view)) is None:
            return []
        ages = [(self._clock.wall_ns() - verified.time_ns) / 1e9]
        if self._verified is not None and self._verified.backup == verified.backup:
            ages.append(self._monitor.now_s - self._verified.started_s)
        return [age for age in ages if age >= 0]

    def _backup_age_s(self, view: View) -> float:
        """The age of the newest verified backup, or of the timeline if there is none."""
        if self._newest_verified(view) is None:
            return (self._clock.wall_ns() - self._history.records[-1].time_ns) / 1e9
        return min(self._verified_ages_s(view), default=0.0)

    def _newest_verified(self, view: View) -> StepResult | None:
        """With the time of the backup, not of its check."""
        findings = view.findings
        last = {check.backup: check for check in reversed(findings.checks.values())}
        if (base := findings.base) is not None and base.backup in last and not last[base.backup].error:
            return StepResult(base.backup, base.time_ns)
        base_index = base.point.index if base is not None else 0
        good = [
            check
            for check in findings.checks.values()
            if check.kind != DRILL
            and check.index < base_index
            and not (check.error or last[check.backup].error)
        ]
        newest = max(good, key=lambda check: check.index, default=None)
        return StepResult(newest.backup, newest.time_ns) if newest is not None else None

    async def _back_up(self) -> None:
        node, self._backup_started_s = self._node, self._monitor.now_s
        snapshot = (await node.snapshot(_SNAPSHOT_TIMEOUT_S))["id"]
        while (counted := await node.counts.poll(snapshot))["rows"] is None:
            pass  # each call waits for some seconds
        info = status.cluster_info(self.replica, counted["rows"])
        directory = f"{node.paths.snapshots}/{snapshot}"
        taken = await self._submit(helper_jobs.TAKE_BACKUP, directory=directory, count=counted, info=info)
        _log.info("backup: %s, %d rows, %d bytes copied", taken["id"], taken["rows"], taken["moved_bytes"])
        self._failed_backup, self._steps = None, [("verify", taken["id"]), ("expire", taken["id"])]

    async def _verify(self, backup: str) -> None:
        problems = (await self._submit(helper_jobs.VERIFY_BACKUP, backup=backup))["problems"]
        if is_own := ("verify", backup) in self._steps:
            self._steps.remove(("verify", backup))
        if problems:
            raise Corrupt(problems, remedy="check the storage of the repository")
        if is_own:
            self._verified = _Verified(backup, self._backup_started_s)
        _log.info("backup-verify: %s is intact", backup)

    async def _expire(self) -> None:
        expiry = await self._submit(helper_jobs.EXPIRE_BACKUPS, timeline=str(self._history.timeline))
        self._steps.clear()
        self._has_expired = True
        self._is_listing_due = self.replica.archiving.archiver.status.files_total > helper_jobs.LARGE_FILES
        if expiry["held"]:
            _log.warning("expire: suspended: %s", expiry["held"])
        elif expiry["confirmed"]:
            _log.info("expire: %d files deleted", expiry["deleted"])

    async def _list(self) -> None:
        """Prepare the listing for the web console. Protection does not depend on it."""
        self._has_listed, self._is_listing_due = True, False
        try:
            await self._submit(helper_jobs.LIST_BACKUPS, **helper_jobs.listing_params(self._node))
        except NeumannError as error:
            _log.warning("%s could not be listed: %s", self.location, error)

    async def _submit(self, job: str, **params: object) -> dict[str, Any]:
        config = self._node.config
        # A reload may already have named the key of another repository.
        backup = replace(config.backup, encryption_key_file=self.settings.encryption_key_file)
        return await helper_jobs.submit(
            self._node.env, replace(config, backup=backup), self.location, job, **params
        )

    # --- whether a restore of `latest` reaches an index ---------------------------------------------

    def obstacle(self) -> Problem | None:
        """What is known to keep the uploaded writes out of a restore of `latest`."""
        view = self._monitor.view
        if view is not None and view.fault is not None and view.fault.step == "second-writer":
            return view.fault
        for step in (*ACCESS_STEPS, "timelines"):
            if isinstance(error := self._failures.error(step), WrongHistory):
                return Problem(step, error.message, error.remedy)
        if (standing := self._monitor.rivals.standing) is not None and not standing.has_writes:
            return standing.problem
        if lack := self._lack_of_files():
            return Problem("restore", f"the latest state cannot be restored: {lack}", _AUTOMATIC)
        return None

    def _lack_of_files(self) -> str:
        """Like `_corruption`, but the files of its ancestors may stand in for a timeline's first backup."""
        if (view := self._monitor.view) is None:
            return ""
        if self.replica.state.archiving.through < self.stream.lost_through:
            return f"a part of the log of timeline {self._history.timeline} was lost in {self.location}"
        return self._gap(view) if view.findings.uses_parent else self._corruption(view)

    def reaches(self, index: int) -> bool:
        """Whether a restore of `latest` is known to have the writes through this index: they were uploaded,
        and a look that began after that found no obstacle. `wait_protected` and `close` require this, and
        SAFE requires it for the log up to the last probe."""
        is_confirmed = index <= min(self.stream.index, self._monitor.rivals.index)
        return is_confirmed and self._monitor.view is not None and self.obstacle() is None

    def unprotected(self, index: int) -> str:
        """Why `wait_protected` cannot return for this index yet, or "". Requests the look that it needs."""
        if index <= self.stream.index:
            self._monitor.rivals.request(index)
        report = self.status()
        if self.reaches(index) and report.window is not None:
            return ""
        if report.problems:
            return report.problems[0].cause
        return f"the upload of index {index} has not been confirmed"

    # --- the status --------------------------------------------------------------------------------

    async def refresh(self, index: int = 0) -> None:
        """Probe if the last probe is some seconds old, and let a new leader finish its first steps. Waits for
        a bounded time: a repository that hangs must not hang the status.

        A caller that waits for an `index` never relies on an earlier look for rivals."""
        try:
            async with asyncio.timeout(_REFRESH_S):
                if 0 < index <= self._monitor.rivals.index:
                    await self._monitor.rivals.look()
                await self._monitor.refresh(_FRESH_S)
                await self.replica.wait_until(
                    lambda: {problem.step for problem in self.status().problems} != {"starting"}
                )
        except TimeoutError:
            return

    def status(self) -> ProtectionStatus:
        """The one status that every interface shows."""
        stream, view = self.stream, self._monitor.view
        limit_s = LAG_S_MAX + self._node.config.backup.upload_interval
        problems = tuple(self._problems(view, limit_s))
        if not problems and (obstacle := self.obstacle()) is not None:
            problems = (obstacle,)
        errors = (self._failures.error(step) for step in ACCESS_STEPS)
        fatal = ("second-writer",) if view and view.findings.uses_parent else ("second-writer", "restore")
        is_broken = any(isinstance(error, RefusedByState | WrongHistory) for error in errors) or any(
            problem.step in fatal for problem in problems
        )
        base = view.findings.base if view is not None else None
        window = None
        if base is not None and not is_broken and not self._monitor.is_stale and stream.is_confirmed:
            last_index, last_ns = max((stream.index, stream.time_ns), (base.point.index, base.time_ns))
            window = RestorableWindow(
                str(self._history.timeline), base.point.index, last_index, base.time_ns, last_ns
            )
        checks = list(view.findings.checks.values()) if view is not None else []
        lag_s = stream.lag_s if stream.lag_s is not None else self.replica.archiving.archiver.lag().seconds
        return ProtectionStatus(
            repository=self.location,
            problems=problems,
            window=window,
            lag_s=round(lag_s, 3),
            lag_limit_s=limit_s,
            broken=is_broken,
            last_upload_ns=stream.uploaded_ns,
            last_probe_ns=view.wall_ns if view is not None else 0,
            last_backup=self._failed_backup
            or (StepResult(base.backup, base.time_ns) if base and base.backup else None),
            last_verification=_result(next((check for check in checks if check.kind != DRILL), None)),
            last_drill=_result(next((check for check in checks if check.kind == DRILL), None)),
        )

    def _problems(self, view: View | None, limit_s: float) -> Iterator[Problem]:
        """The most fundamental one comes first: its remedy is the cluster's."""
        failures, lag_s = self._failures, self.stream.lag_s
        if view is not None and view.fault is not None:
            yield view.fault
        is_foreign = view is not None and view.fault is not None and view.fault.step == "second-writer"
        causes: list[Failure] = []
        failing = [step for step in failures.steps if failures.is_failing(step)]
        for step in sorted(failing, key=lambda step: (step != "upload", step != "probe")):
            failure, error = failures.steps[step], failures.steps[step].error
            if (is_foreign and isinstance(error, WrongHistory)) or any(map(failure.is_like, causes)):
                continue
            if step in ACCESS_STEPS:
                causes.append(failure)
            yield Problem(step, f"{step} fails: {error.message}", error.remedy or _CHECK_STORAGE)
        archiver = self.replica.archiving.archiver.status
        if archiver.failures_in_a_row >= _ARCHIVER_FAILURES_MAX and "upload" not in failing:
            yield Problem("archive", f"a segment cannot be uploaded: {archiver.last_error}", _CHECK_STORAGE)
        if lag_s is not None and lag_s > limit_s:
            yield Problem(
                "lag", f"{self.location} lacks the writes of the last {lag_s:.0f} s", _CHECK_STORAGE
            )
        if view is None or lag_s is None or not self.stream.is_confirmed:
            if not failing:
                yield Problem(
                    "starting", f"the leader has not yet confirmed the log in {self.location}", _WAIT
                )
        elif self._monitor.is_stale and not failing:
            yield Problem("probe", f"{self.location} does not respond", _CHECK_STORAGE)
        if view is None:
            return
        if view.findings.uses_parent:
            cause = f"there is no backup since the restore yet, so {_USES_PARENT}"
            yield Problem("restore", cause, _AUTOMATIC)
        elif corruption := self._corruption(view):
            yield Problem("restore", f"the latest state cannot be restored: {corruption}", _AUTOMATIC)
        if (conflict := self._monitor.conflict) is not None:
            yield conflict
        every_s = self._node.config.backup.backup_every
        if 0 < 2 * every_s <= (age_s := self._backup_age_s(view)):
            cause = f"no backup has been verified for {age_s:,.0f} s, and backup_every is {every_s:g} s"
            yield Problem("backup-age", cause, "neumann-admin backup && neumann-admin backup-verify")

    def _publish(self, view: View) -> None:
        """Update the metrics that a node keeps after it has stopped leading."""
        metrics, base = self.replica.metrics.protected, view.findings.base
        metrics.backup_ns = base.time_ns if base is not None else 0
        good = next((check for check in view.findings.checks.values() if not check.error), None)
        metrics.proven_ns, metrics.proven_by = (good.ended_ns, good.kind) if good else (0, "")


def _result(check: Check | None) -> StepResult | None:
    return StepResult(check.backup, check.ended_ns, check.error) if check is not None else None
