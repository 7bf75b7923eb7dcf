"""`Store.revert`: spool the changes, check every row, and then write with conditions.

The work blocks, because its input and its spool read files. An async store runs it in a thread.
"""

from __future__ import annotations

import asyncio
import reprlib
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager
from enum import Enum
from functools import partial
from itertools import islice
from typing import Any, NamedTuple, TypeVar

from neumann.backup.archive.targets import parse_time
from neumann.client import arguments, reads
from neumann.client.rows import condition, row_of
from neumann.client.transport import Transport
from neumann.client.undo.revert_check import (
    Current,
    equals_before,
    is_untouched,
    read_current,
    reverted_record,
)
from neumann.client.undo.revert_spool import RevertSpool, Step, open_spool
from neumann.client.undo.row_change import RowChange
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
from neumann.progress import Progress, no_progress

T = TypeVar("T")
Wait = Callable[[Callable[[], Coroutine[Any, Any, Any]]], Any]
"""Starts a coroutine of the transport, and blocks until it has a result."""
Save = Callable[[Iterator[RowChange]], None]
"""Gets the changes that one batch has made, after its commit."""

_CHECK_ROWS = 250
_BATCH_ROWS = 1000
_GROUP_BYTES = 1024 * 1024
_OPERATIONS_BYTES_MAX = limits.COMMAND_BYTES_MAX - 32  # The rest is for the command's other fields.
_CONFLICTS_NAMED = 10


class RevertResult(NamedTuple):
    """What a revert did. A row that needed no write is in neither field."""

    reverted: int
    """The number of rows that this call wrote or deleted."""
    conflicts: list[RowChange]
    """The changes that were skipped because their rows were written again, in key order."""


class Action(Enum):
    """What a revert does with one row."""

    PUT = "put"
    DELETE = "delete"
    EXPIRE = "expire"
    """The row is deleted, because `before` would have expired by now."""
    NONE = "none"
    CONFLICT = "conflict"


async def revert_in_thread(
    transport: Transport, changes: Iterable[RowChange], skip_conflicts: bool, progress: Progress | None
) -> RevertResult:
    bridge = Bridge()
    revert = Revert(transport, bridge.wait, skip_conflicts)
    try:
        return await bridge.run(partial(revert.run, changes, progress))
    except asyncio.CancelledError as error:
        error.add_note(revert.how_far(is_in_doubt=True))
        raise


class Revert:
    """One revert. `run` does all of it. A preview calls only `check`, inside `spooled`.

    Attributes:
        selected: The number of changes.
        planned: The number of rows that the check found to need a write.
        reverted: The number of rows that were written so far.
        conflict_count: The number of conflicts so far.
    """

    _spool: RevertSpool

    def __init__(self, transport: Transport, wait: Wait, skip_conflicts: bool) -> None:
        self.selected = 0
        self.planned = 0
        self.reverted = 0
        self.conflict_count = 0
        self._planned_bytes = 0
        self._needs_expiry = False
        self._leader_ahead_ns = 0
        self._transport = transport
        self._context = transport.context
        self._lifetime = transport.lifetime()
        self._wait = wait
        self._skip_conflicts = skip_conflicts

    def run(self, changes: Iterable[RowChange], progress: Progress | None) -> RevertResult:
        arguments.check_callback("progress", progress)
        with self.spooled(changes):
            self.check()
            self.write(progress or no_progress)
            return RevertResult(self.reverted, list(self.conflicts()))

    @contextmanager
    def spooled(self, changes: Iterable[RowChange]) -> Iterator[None]:
        """Read and validate all changes, and keep them for the block."""
        if isinstance(changes, RowChange) or not isinstance(changes, Iterable):
            raise BadInput(f"changes must be an iterable of RowChange, not {reprlib.repr(changes)}")
        cluster_id = self._call(self._read_status)
        with open_spool() as self._spool:
            for change in changes:
                self._validate(change, cluster_id)
                self._spool.add(change)
                self.selected += 1
                if self.selected % _BATCH_ROWS == 0:
                    self._call(self._transport.feature_level)  # A cancelled or closed revert ends here.
            yield

    def check(self, observe: Callable[[RowChange, Action], None] | None = None) -> None:
        """Decide what to do with each row. This writes nothing."""
        for steps in self._plan(self._spool.changes(), observe):
            self._spool.add_steps(steps)
            self.planned += len(steps)
            self._planned_bytes += sum(step.size for step in steps)
            self._needs_expiry |= any(step.expires_ns is not None for step in steps)

    def write(self, progress: Progress, save: Save | None = None) -> None:
        """Carry out what `check` has decided. An error reports how far it came."""
        try:
            self._refuse_conflicts()
            if self._needs_expiry:
                command.check_expiry(self._call(self._transport.feature_level))
            if self.planned <= limits.BATCH_ROWS_MAX and self._planned_bytes <= _OPERATIONS_BYTES_MAX:
                self._write(list(self._spool.steps()), progress, save)
            else:
                self._write_in_batches(self._spool.steps(), _BATCH_ROWS, progress, save)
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
        return self._spool.conflicts()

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

    # --- checking --------------------------------------------------------------------------------

    async def _read_status(self) -> str:
        """Note the leader's clock, and return the id of the cluster."""
        await self._transport.read(*reads.READY_ROW, False)  # Unlike the status, a read waits for a leader.
        status = await self._transport.request("status", ())
        if not status.get("cluster_id"):
            raise Unavailable("the node is not a member of a cluster yet", remedy="try again")
        if leader_time := status.get("leader_time"):  # Releases up to 0.4.0 do not report it.
            self._leader_ahead_ns = parse_time(leader_time) - self._context.wall_ns()
        return str(status["cluster_id"])

    def _now_ns(self) -> int:
        """Return the leader's time. By a fast clock of the client, live rows would seem to have expired."""
        return self._context.wall_ns() + self._leader_ahead_ns

    def _validate(self, change: object, cluster_id: str) -> None:
        if not isinstance(change, RowChange):
            raise BadInput(f"revert takes the changes of Repository.diff, not {reprlib.repr(change)}")
        if change.cluster_id != cluster_id:
            raise WrongHistory(
                f"the change of {change.table}/{change.key} is from cluster {change.cluster_id},"
                f" and this store is cluster {cluster_id}; nothing was written",
                remedy="take the diff from this store's own repository",
            )
        expires_ns = arguments.count("before_expires_ns", change.before_expires_ns)
        if expires_ns is not None and expires_ns - self._now_ns() > command.EXPIRES_S_MAX * NS_PER_S:
            raise BadInput(f"the expiry time of {change.table}/{change.key} is more than ten years away")

    def _plan(
        self,
        sized_changes: Iterable[tuple[RowChange, int]],
        observe: Callable[[RowChange, Action], None] | None = None,
    ) -> Iterator[list[Step]]:
        """Read the rows, record the conflicts, and yield the steps for the others."""
        for changes in _groups(sized_changes, _CHECK_ROWS):
            steps = []
            rows = self._call(read_current, self._transport, changes)
            for change, current in zip(changes, rows, strict=True):
                action = self._action(change, current)
                if action is Action.CONFLICT:
                    self._spool.add_conflict(change)
                    self.conflict_count += 1
                elif action is not Action.NONE:
                    steps.append(_step(change, current))
                if observe is not None:
                    observe(change, action)
            yield steps

    def _action(self, change: RowChange, current: Current | None) -> Action:
        has_expired = _has_passed(change.before_expires_ns, self._now_ns())
        if current is None and (change.before is None or has_expired):
            return Action.NONE
        if equals_before(current, change):
            return Action.NONE
        if not is_untouched(current, change):
            return Action.CONFLICT
        if change.before is None:
            return Action.DELETE
        return Action.EXPIRE if has_expired else Action.PUT

    def _refuse_conflicts(self) -> None:
        if self._skip_conflicts or not self.conflict_count:
            return
        rows = [[change.table, change.key] for change in islice(self.conflicts(), _CONFLICTS_NAMED)]
        table, key = rows[0]
        others = f" and {self.conflict_count - 1:,} more" if self.conflict_count > 1 else ""
        raise ConditionFailed(
            f"later writes conflict with the revert of {table}/{key}{others}",
            remedy="leave these rows out, or pass skip_conflicts=True to revert only the others",
            detail={"table": table, "key": key, "conflicts": self.conflict_count, "rows": rows},
        )

    # --- writing ---------------------------------------------------------------------------------

    def _write_in_batches(
        self, steps: Iterable[Step], rows_max: int, progress: Progress, save: Save | None
    ) -> None:
        for batch in _groups(((step, step.size) for step in steps), rows_max):
            self._write(batch, progress, save)

    def _checked_again(self, steps: list[Step]) -> list[Step]:
        changes = (self._spool.change(step.table, step.key) for step in steps)
        remaining = [step for group in self._plan(changes) for step in group]
        self._refuse_conflicts()
        return remaining

    def _write(self, steps: list[Step], progress: Progress, save: Save | None) -> None:
        """Write these steps atomically if the cluster's limits allow it."""
        guards_permanent = True
        is_whole = len(steps) in (1, self.planned)
        while steps:
            now_ns = self._now_ns()
            try:
                index = self._call(self._transport.commit, _batch(steps, now_ns, guards_permanent))
            except ConditionFailed:  # A row was written after the check.
                steps = self._checked_again(steps)
                continue
            except TooLarge as error:
                if guards_permanent and is_whole:  # The guards must not cost a revert its atomicity.
                    guards_permanent = False
                    steps = self._checked_again(steps)
                    continue
                if len(steps) == 1 or "limit" not in error.detail:  # Splitting cannot help an oversized row.
                    raise
                self._write_in_batches(steps, min(_BATCH_ROWS, len(steps) // 2), progress, save)
                return
            self.reverted += len(steps)
            if save is not None:
                save(self._own_change(step, index, now_ns) for step in steps)
            progress(self.reverted, self.planned)
            return

    def _own_change(self, step: Step, index: int, now_ns: int) -> RowChange:
        """Return the change that a step has made."""
        undone, _ = self._spool.change(step.table, step.key)
        is_put = _is_put(step, now_ns)
        return undone._replace(
            before=undone.after,
            after=row_of(step.table, step.key, (step.value, index, now_ns)) if is_put else None,
            before_expires_ns=undone.after_expires_ns,
            after_expires_ns=step.expires_ns if is_put else None,
            before_postponed_ns=0,
            writes=1,
            index=index,
            time_ns=now_ns,
        )


def _has_passed(expires_ns: int | None, now_ns: int) -> bool:
    return expires_ns is not None and expires_ns <= now_ns


def _is_put(step: Step, now_ns: int) -> bool:
    return step.value is not None and not _has_passed(step.expires_ns, now_ns)


def _step(change: RowChange, current: Current | None) -> Step:
    return Step(
        change.table,
        change.key,
        value=command.pack_value(change.before.value) if change.before else None,
        expires_ns=change.before_expires_ns,
        revision=current.revision if current else None,
        record_revision=current.record_revision if current else None,
        is_expiring=current is not None and current.expires_ns is not None,
    )


def _batch(steps: list[Step], now_ns: int, guards_permanent: bool) -> command.Command:
    """`Extend` changes only the expiry record, so each record has a condition too. For a permanent row, that
    takes one more operation, which is added only with `guards_permanent`."""
    operations: list[command.Operation] = []
    records: list[command.Operation] = []
    for step in steps:
        same_row = condition(step.revision is None, step.revision)
        is_guarded = step.revision is not None and (guards_permanent or step.is_expiring)
        same_record = condition(step.record_revision is None, step.record_revision) if is_guarded else None
        is_put = _is_put(step, now_ns)
        if is_put:
            operations.append((command.PUT, step.table, step.key, same_row, step.value))
        else:
            operations.append((command.DELETE, step.table, step.key, same_row, None))
        if is_put and step.expires_ns is not None:
            key = command.expiry_key(step.table, step.key)
            record = reverted_record(step.table, step.key, step.expires_ns, now_ns)
            records.append((command.PUT, command.EXPIRY_TABLE, key, same_record, record))
        elif same_record is not None:
            key = command.expiry_key(step.table, step.key)
            operations.append((command.CHECK, command.EXPIRY_TABLE, key, same_record, None))
    operations += records  # The leader looks for expiry records at the end of a batch.
    size = len(command.pack_value(operations))
    if size > _OPERATIONS_BYTES_MAX:
        raise TooLarge(f"a batch of {size} bytes is too large", detail={"limit": _OPERATIONS_BYTES_MAX})
    return command.batch(operations)


def _groups(sized_items: Iterable[tuple[T, int]], items_max: int) -> Iterator[list[T]]:
    """Split the items into lists with a bounded length and size."""
    group: list[T] = []
    group_bytes = 0
    for item, size in sized_items:
        group.append(item)
        group_bytes += size
        if len(group) == items_max or group_bytes >= _GROUP_BYTES:
            yield group
            group = []
            group_bytes = 0
    if group:
        yield group
