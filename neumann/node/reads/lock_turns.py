"""Tells one waiter of a lock at a time that it is its *turn* to write the lock's row.

A waiter sends `turn` as a long poll, which a follower forwards. The leader keeps the waiters of each lock in
a line (lock_line.py), and only the request of the first one watches the row. A turn ends when the row is
written, when its waiter leaves, or after a short time. All of this runs on the node's event loop.

A turn is only advice, and exists only in memory, like the offer of a job (offers.py): the waiter's
conditional write decides who holds the lock (client/locks/contender.py). A waiter repeats its place in each
request, so it gets that place back after it has dropped out of the line, and under a new leader.
"""

import asyncio
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from functools import partial
from itertools import count
from typing import Any, NamedTuple

from neumann.errors import BadInput, Compacted, NotLeader
from neumann.format.command import LOCK_TABLE, key_too_large, row_key
from neumann.format.limits import KEY_BYTES_MAX
from neumann.format.table import Version
from neumann.node.forwarding import REQUEST_TIMEOUT_S, LeaderCalls
from neumann.node.reads.lock_line import Line, Place, Waiter
from neumann.node.reads.queries import GetRow, LocalReads
from neumann.node.reads.watching import WAIT_S_MAX, Slots
from neumann.node.replica.replica import Replica
from neumann.storage.store.table_reader import COLD

FORWARDED_TURN = "leader.turn"
_LEADS_CHECK_S = 0.5
"""How often the first waiter of a line checks that this node still leads."""


class _TurnRequest(NamedTuple):
    """The parameters of `turn`. `place` is None in a waiter's first request, and `wait_s` when it leaves."""

    name: str
    ticket: int
    place: Place | None
    wait_s: float | None
    lost_turns: int


class LockTurns:
    """Serves the RPC method `turn`, on whichever node leads.

    A long poll takes one of the `slots` of the leader's watchers. `get` reads a row of this node.
    """

    def __init__(self, reads: LocalReads, leader_calls: LeaderCalls, slots: Slots, get: GetRow) -> None:
        self._reads = reads
        self._leader_calls = leader_calls
        self._slots = slots
        self._get = get
        self._lines: dict[str, Line] = {}  # by the name of the lock; none is empty
        self._arrivals = count()

    async def respond(self, method: str, params: Sequence[Any], *, needs_slot: bool = True) -> Any:
        """Return (whether it is the waiter's turn, its place), or None if it leaves the line."""
        request = _parse(params)
        serve = partial(self._serve, request, needs_slot=needs_slot)
        if method == FORWARDED_TURN:
            return await serve(self._reads.replica())

        timeout_s = (request.wait_s or 0) + REQUEST_TIMEOUT_S
        return await self._leader_calls.run(serve, FORWARDED_TURN, list(params), timeout_s)

    async def _serve(
        self, request: _TurnRequest, replica: Replica, *, needs_slot: bool
    ) -> tuple[bool, Place] | None:
        """Answer a request on the leader."""
        if not replica.leads:
            raise NotLeader("this node is not the leader", detail={"leader": replica.raft.leader})

        name, ticket, place, wait_s, lost_turns = request
        line = self._lines.get(name)
        if wait_s is None:
            if line is not None and (leaving := line.find(ticket)):
                line.remove(leaving)
            return None

        if line is None:
            line = self._lines[name] = Line(on_empty=partial(self._lines.pop, name))
        waiter = line.join(ticket, place or (replica.raft.term, next(self._arrivals)))
        try:
            is_turn = await self._wait(request, line, waiter, replica, needs_slot=needs_slot)
        except BaseException:  # This includes the end of the waiter's connection.
            line.remove(waiter)
            raise

        if is_turn or (wait_s and replica.leads):
            line.expect_back(waiter, lost_turns)
        else:
            line.remove(waiter)
        return is_turn, waiter.place

    async def _wait(
        self, request: _TurnRequest, line: Line, waiter: Waiter, replica: Replica, *, needs_slot: bool
    ) -> bool:
        """Wait as long as the request allows, and return whether the waiter's turn has come."""
        if await self._call_if_next(request.name, line, waiter):
            return True

        if request.wait_s:
            # A newcomer learns its place before it waits, so that it keeps it if its connection breaks.
            if request.place is None:
                return False
            with self._slots.take() if needs_slot else nullcontext(), suppress(TimeoutError):
                async with asyncio.timeout(request.wait_s):
                    return await self._wait_in_line(request.name, line, waiter, replica)

        # This node may have been deposed without knowing it, and the lock released since.
        await self._reads.barrier()
        return await self._call_if_next(request.name, line, waiter)

    async def _wait_in_line(self, name: str, line: Line, waiter: Waiter, replica: Replica) -> bool:
        """Return True at the waiter's turn, or False once it is removed or this node has stopped leading."""
        changes = replica.applier.changes
        while waiter in line and replica.leads:
            waiter.woken = asyncio.get_running_loop().create_future()
            if line.is_first(waiter):
                await changes.wait(LOCK_TABLE, name, changes.applied, _LEADS_CHECK_S, waiter.woken)
            else:
                await waiter.woken

            if replica.leads and await self._call_if_next(name, line, waiter):
                return True
        return False

    async def _call_if_next(self, name: str, line: Line, waiter: Waiter) -> bool:
        """Start the waiter's turn and return True, if it is first, the lock is free, and no turn is open."""
        if not line.is_first(waiter):
            return False
        version = await self._read_lock(name)
        if not line.is_first(waiter):
            return False

        if line.called is not None and self._was_written(name, version, after=line.called_at):
            line.remove(line.called)
        is_held = version is not None and version[0] is not None  # A tombstone has no value.
        if is_held or line.called is not None:
            return False

        line.call_first(self._reads.replica().applier.applied_index)
        return True

    async def _read_lock(self, name: str) -> Version | None:
        """Return the lock's row as it is when this returns. It may be a tombstone."""
        row = row_key(LOCK_TABLE, name)
        version = self._reads.replica().store.peek(row)
        if version is not COLD:
            return version

        # A write during the read from disk has put a newer version into memory.
        stored = await self._get(LOCK_TABLE, name, stale=True)
        version = self._reads.replica().store.peek(row)
        return stored if version is COLD else version

    def _was_written(self, name: str, version: Version | None, after: int) -> bool:
        """Return whether the lock's row, which now has this version, was written after that index."""
        if version is not None:
            _, revision, _ = version
            return revision > after

        # The lock may have been taken and released, and its tombstone flushed.
        try:
            changes, _ = self._reads.replica().applier.changes.read(LOCK_TABLE, name, after)
        except Compacted:
            return True
        return any(change.key == name for change in changes)


def _parse(params: Sequence[Any]) -> _TurnRequest:
    match params:
        case (str() as name, *_) if len(name) > KEY_BYTES_MAX:
            raise key_too_large(len(name), KEY_BYTES_MAX)
        case (
            str() as name,
            int() as ticket,
            None | (int(), int()) as place,
            None | int() | float() as wait_s,
            int() as lost_turns,
        ) if 0 <= (wait_s or 0) <= WAIT_S_MAX and lost_turns >= 0:
            return _TurnRequest(name, ticket, place and (place[0], place[1]), wait_s, lost_turns)
    raise BadInput(
        f"turn takes the name of a lock, a ticket, a place or nil, up to {WAIT_S_MAX:g} seconds or nil, "
        "and the number of lost turns"
    )
