"""`Store.revert`: spool the changes, check every row, and then write with conditions.

The work blocks, because its input and its spool read files. An async store runs it in a thread.
"""

from __future__ import annotations

import asyncio
import logging
import reprlib
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import chain, groupby, islice
from typing import Any, NamedTuple, Protocol, TypeVar

from neumann.backup.archive.targets import parse_time
from neumann.client import arguments, reads
from neumann.client.transport import Transport
from neumann.client.undo.change import Change, change_of
from neumann.client.undo.revert_batch import OPERATIONS_BYTES_MAX, Step, batch_of_steps
from neumann.client.undo.revert_check import read_current
from neumann.client.undo.revert_rules import CONFLICTS, WRITES, Action, altered_fields, rules_of
from neumann.client.undo.row_change import RowChange
from neumann.client.undo.source import Kept, Source, SplitTransactions
from neumann.client.undo.spool import ByRow, SpooledList, groups
from neumann.env.threads import Bridge
from neumann.errors import (
    BadInput,
    ConditionFailed,
    NeumannError,
    OutcomeUnknown,
    TooLarge,
    Unavailable,
    WrongHistory,
)
from neumann.format import command, limits
from neumann.format.times import NS_PER_S
from neumann.progress import UNKNOWN, Progress, no_progress

log = logging.getLogger("neumann.client.revert")

T = TypeVar("T")
Wait = Callable[[Callable[[], Coroutine[Any, Any, Any]]], Any]
"""Starts a coroutine of the transport, and blocks until it has a result."""
Observe = Callable[[Step, Action], None]
"""Gets each decision of the check. Only the steps of `WRITES` are carried out."""

_CHECK_ROWS = 250
"""This bounds memory: the current rows can be far larger than their changes."""
_BATCH_ROWS = 1000
_CONFLICTS_NAMED = 10
_ATTEMPTS_PER_SIZE = 4


class RevertResult(NamedTuple):
    """What a revert did. A row that needed no write is in neither field."""

    reverted: int
    """The number of rows that this call wrote or deleted."""
    conflicts: list[RowChange]
    """The changes that were skipped because their rows were written again, in key order. A merged run of
    changes appears as one."""


class Journal(Protocol):
    """Saves the changes that a revert makes, one batch at a time."""

    def prepare(self, changes: Iterable[RowChange]) -> None:
        """The batch with these pending changes is about to be sent."""

    def commit(self, changes: Iterable[RowChange]) -> None:
        """The batch was applied, and made these changes."""

    def abort(self) -> None:
        """The batch was refused. After an unknown outcome, neither this nor `commit` is called."""


async def revert_in_thread(
    transport: Transport,
    changes: Iterable[RowChange],
    skip_conflicts: bool,
    fields: Iterable[str] | None,
    by_value: bool,
    progress: Progress | None,
) -> RevertResult:
    bridge = Bridge()
    revert = Revert(transport, bridge.wait, skip_conflicts, fields, by_value)
    try:
        return await bridge.run(partial(revert.run, changes, progress))
    except asyncio.CancelledError as error:
        error.add_note(revert.how_far(is_in_doubt=True))
        raise


class Revert:
    """One revert. `run` does all of it. A preview calls only `check`, inside `spooled`.

    Attributes:
        selected: The number of changes, without those that `fields` leaves out.
        left_alone: The number of inserts and deletes that `fields` leaves out, by kind.
        unaltered_fields: The `fields` that no update has altered.
        planned: The number of rows that the check found to need a write.
        written_repeatedly: How many of those lose more than one write as whole rows.
        reverted: The number of rows that were written so far.
        conflict_count: The number of conflicts so far.
        same_value_count: How many of those `by_value` would accept.
    """

    def __init__(
        self,
        transport: Transport,
        wait: Wait,
        skip_conflicts: bool,
        fields: Iterable[str] | None = None,
        by_value: bool = False,
    ) -> None:
        self.rules = rules_of(skip_conflicts, fields, by_value)
        self.selected = 0
        self.left_alone: Counter[str] = Counter()
        self.unaltered_fields = set(self.rules.fields)
        self.planned = 0
        self.written_repeatedly = 0
        self.reverted = 0
        self.conflict_count = 0
        self.same_value_count = 0
        self._planned_bytes = 0
        self._needs_expiry = False
        self._leader_ahead_ns = 0
        self._batch_rows_max = limits.BATCH_ROWS_MAX
        self._transport = transport
        self._context = transport.context
        self._lifetime = transport.lifetime()
        self._wait = wait
        self._cluster_id = ""
        self._changes = ByRow()
        self._conflicts = ByRow()
        self._left_out = SpooledList(list[Kept])
        self._steps = SpooledList(list[Step])

    def run(self, changes: Iterable[RowChange], progress: Progress | None) -> RevertResult:
        arguments.check_callback("progress", progress)
        with self.spooled(changes):
            self.check()
            self._log_warnings()
            self.write(progress or no_progress)
            return RevertResult(self.reverted, list(self.conflicts()))

    @contextmanager
    def spooled(
        self,
        changes: Iterable[RowChange],
        progress: Progress = no_progress,
        observe: Callable[[Change], None] | None = None,
    ) -> Iterator[None]:
        """Read and validate all changes, and keep them for the block. `observe` gets each selected one."""
        if isinstance(changes, RowChange) or not isinstance(changes, Iterable):
            raise BadInput(f"changes must be an iterable of RowChange, not {reprlib.repr(changes)}")
        self._cluster_id = self._call(self._read_status)
        for group in groups(self._selection(changes, progress), _BATCH_ROWS):
            self._changes.extend(group)
            self.selected += len(group)
            if observe is not None:
                for change in group:
                    observe(change)
        yield

    def check(self, observe: Observe | None = None) -> None:
        """Decide what to do with each row. This writes nothing."""
        for steps in self._plan(self._newest_runs(observe), observe):
            self._steps.extend(steps)
            self.planned += len(steps)
            self._planned_bytes += sum(step.size for step in steps)
            if not self.rules.fields:
                self._needs_expiry |= any(step.change.before.expires_ns is not None for step in steps)
                self.written_repeatedly += sum(step.change.writes > 1 for step in steps)

    def write(self, progress: Progress, journal: Journal | None = None) -> None:
        """Carry out what `check` has decided. An error reports how far it came."""
        try:
            self._refuse_conflicts()
            if self._needs_expiry:
                command.check_expiry(self._call(self._transport.feature_level))
            if self.planned <= self._batch_rows_max and self._planned_bytes <= OPERATIONS_BYTES_MAX:
                self._write(list(self._steps), progress, journal)
            else:
                self._write_in_batches(self._steps, self._batch_rows_max, progress, journal)
        except NeumannError as error:
            raise type(error)(
                f"{error.message}; {self.how_far(is_in_doubt=isinstance(error, OutcomeUnknown))}",
                remedy=error.remedy,
                detail={**error.detail, "reverted": self.reverted},
            ) from error
        except BaseException as error:
            error.add_note(self.how_far(is_in_doubt=True))
            raise

    def conflicts(self) -> Iterator[RowChange]:
        for _, changes in groupby(self._conflicts, lambda change: (change.table, change.key)):
            yield from (change.public(self._cluster_id) for change in reversed(list(changes)))

    def splits(self, source: Source) -> SplitTransactions:
        conflicts = (Kept(change.table, change.key, change.index) for change in self._conflicts)
        return source._splits(chain(self._left_out, conflicts))  # noqa: SLF001  (see `Source`)

    def how_far(self, *, is_in_doubt: bool) -> str:
        """Describe a revert that has stopped."""
        if not self.reverted and not is_in_doubt:
            return "nothing was written"
        doubt = ", and perhaps one more batch" if is_in_doubt else ""
        return f"{self.reverted:,} of {self.planned:,} rows were reverted{doubt}; run it again for the rest"

    def _call(self, function: Callable[..., Coroutine[Any, Any, T]], *args: object) -> T:
        async def call() -> T:
            self._lifetime.check()
            return await function(*args)

        result: T = self._wait(call)
        return result

    def _log_warnings(self) -> None:
        if self.written_repeatedly:
            log.warning(
                "%d of the rows to revert were written more than once, and lose all of those writes;"
                " if some were good, pass fields=[...] to put back only the damaged fields",
                self.written_repeatedly,
            )
        if self.unaltered_fields:
            names = ", ".join(sorted(self.unaltered_fields))
            log.warning("none of the updates to revert altered these top-level fields: %s", names)

    # --- checking --------------------------------------------------------------------------------

    async def _read_status(self) -> str:
        """Note the leader's clock and its limit on batches, and return the id of the cluster."""
        await self._transport.read(*reads.READY_ROW, False)  # Unlike the status, a read waits for a leader.
        status = await self._transport.request("status", ())
        if not status.get("cluster_id"):
            raise Unavailable("the node is not a member of a cluster yet", remedy="try again")
        if leader_time := status.get("leader_time"):  # Releases up to 0.4.0 do not report it.
            self._leader_ahead_ns = parse_time(leader_time) - self._context.wall_ns()
        self._batch_rows_max = status.get("batch_rows_max") or limits.BATCH_ROWS_MAX
        return str(status["cluster_id"])

    def _now_ns(self) -> int:
        """Return the leader's time. By a fast clock of the client, live rows would seem to have expired."""
        return self._context.wall_ns() + self._leader_ahead_ns

    def _validated(self, changes: Iterable[RowChange]) -> Iterator[Change]:
        if isinstance(changes, Source):
            for change in changes._remaining(consume=True):  # noqa: SLF001  (see `Source`)
                self._check_cluster_and_expiry(change, changes.cluster_id)
                yield change
            return
        for given in changes:
            change = change_of(given)
            self._check_cluster_and_expiry(change, given.cluster_id)
            yield change

    def _selection(self, changes: Iterable[RowChange], progress: Progress) -> Iterator[Change]:
        for number, change in enumerate(self._validated(changes), 1):
            if not self.rules.fields or self._alters_a_field(change):
                yield change
            else:
                self._left_out.extend([Kept(change.table, change.key, change.index, change.writes > 1)])
            if number % _BATCH_ROWS == 0:
                progress(number, UNKNOWN)
                self._call(self._transport.feature_level)  # A cancelled or closed revert ends here.

    def _check_cluster_and_expiry(self, change: Change, cluster_id: str) -> None:
        if cluster_id != self._cluster_id:
            raise WrongHistory(
                f"the change of {change.table}/{change.key} is from cluster {cluster_id},"
                f" and this store is cluster {self._cluster_id}; nothing was written",
                remedy="take the diff from this store's own repository",
            )
        expires_ns = change.before.expires_ns
        if expires_ns is not None and expires_ns - self._now_ns() > command.EXPIRES_S_MAX * NS_PER_S:
            raise BadInput(f"the expiry time of {change.table}/{change.key} is more than ten years away")

    def _alters_a_field(self, change: Change) -> bool:
        if change.before.packed is None or change.after.packed is None:
            self.left_alone["inserted" if change.before.packed is None else "deleted"] += 1
            return False
        before, after = change.before.value, change.after.value
        altered = altered_fields(before, after, self.rules.fields)
        self.unaltered_fields.difference_update(altered)
        return bool(altered)

    def _newest_runs(self, observe: Observe | None) -> Iterator[Change]:
        """Yield one change for each row, and record the older ones as conflicts."""
        for change, conflict in self.rules.merge(self._changes):
            if conflict is None:
                yield change
                continue
            self._add_conflict(change, conflict)
            if observe is not None:
                observe(Step(change, None, None, False), conflict)

    def _plan(self, changes: Iterable[Change], observe: Observe | None = None) -> Iterator[list[Step]]:
        """Read the rows, record the conflicts, and yield the steps for the others."""
        keeps_expiry = bool(self.rules.fields)
        for group in groups(changes, _CHECK_ROWS):
            steps = []
            rows = self._call(read_current, self._transport, group)
            now_ns = self._now_ns()
            for change, current in zip(group, rows, strict=True):
                action, value = self.rules.decide(change, current, now_ns)
                step = Step(change, current, value, keeps_expiry)
                if action in WRITES:
                    steps.append(step)
                elif action in CONFLICTS:
                    self._add_conflict(change, action)
                if observe is not None:
                    observe(step, action)
            yield steps

    def _add_conflict(self, change: Change, action: Action) -> None:
        self._conflicts.extend([change])
        self.conflict_count += 1
        self.same_value_count += action is Action.REWRITTEN

    def _refuse_conflicts(self) -> None:
        if self.rules.skip_conflicts or not self.conflict_count:
            return
        rows = [[change.table, change.key] for change in islice(self._conflicts, _CONFLICTS_NAMED)]
        table, key = rows[0]
        others = f" and {self.conflict_count - 1:,} more" if self.conflict_count > 1 else ""
        remedy = "leave these rows out, or pass skip_conflicts=True to revert only the others"
        if self.same_value_count:
            remedy += (
                f"; by_value=True accepts the {self.same_value_count:,} written again with the same value"
            )
        raise ConditionFailed(
            f"later writes conflict with the revert of {table}/{key}{others}",
            remedy=remedy,
            detail={"table": table, "key": key, "conflicts": self.conflict_count, "rows": rows},
        )

    # --- writing ---------------------------------------------------------------------------------

    def _write_in_batches(
        self, steps: Iterable[Step], rows_max: int, progress: Progress, journal: Journal | None
    ) -> None:
        for batch in groups(steps, min(rows_max, _BATCH_ROWS)):
            self._write(batch, progress, journal)

    def _checked_again(self, steps: list[Step]) -> list[Step]:
        remaining = [step for group in self._plan(step.change for step in steps) for step in group]
        self._refuse_conflicts()
        return remaining

    def _write(self, steps: list[Step], progress: Progress, journal: Journal | None) -> None:
        """Write these steps atomically, if the cluster's limits and concurrent writes allow it."""
        guards_permanent = True
        is_whole = len(steps) in (1, self.planned)
        attempts = 0
        while steps:
            try:
                self._commit(steps, guards_permanent, journal)
            except ConditionFailed:  # A row was written after the check.
                attempts += 1
                # These rules accept a row that was written again, so busy rows could fail a batch forever.
                accepts_writes = self.rules.fields or self.rules.by_value
                if accepts_writes and attempts >= _ATTEMPTS_PER_SIZE and len(steps) > 1:
                    self._write_in_batches(steps, max(1, len(steps) // 4), progress, journal)
                    return
                steps = self._checked_again(steps)
            except TooLarge as error:
                limit = error.detail.get("limit")
                has_too_many_rows = isinstance(limit, int) and len(steps) > limit
                if guards_permanent and is_whole and not has_too_many_rows:
                    guards_permanent = False  # The guards must not cost a revert its atomicity.
                    steps = self._checked_again(steps)
                    continue
                if len(steps) == 1 or limit is None:  # Splitting cannot help an oversized row.
                    raise
                self._write_in_batches(steps, len(steps) // 2, progress, journal)
                return
            else:
                progress(self.reverted, self.planned)
                return

    def _commit(self, steps: list[Step], guards_permanent: bool, journal: Journal | None) -> None:
        now_ns = self._now_ns()
        batch = batch_of_steps(steps, now_ns, guards_permanent)
        if journal is not None:
            journal.prepare(step.own_change(0, now_ns).public(self._cluster_id) for step in steps)
        try:
            index = self._call(self._transport.commit, batch)
        except NeumannError as error:
            if journal is not None and not isinstance(error, OutcomeUnknown):
                journal.abort()
            raise
        self.reverted += len(steps)
        if journal is not None:
            journal.commit(step.own_change(index, now_ns).public(self._cluster_id) for step in steps)
