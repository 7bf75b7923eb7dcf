"""The fast path of a sync client: the calling thread sends the request itself, without a thread switch.

`BlockingClient` is a `Rows` whose coroutines block instead of suspending, so both paths share the row logic.
Each request has one attempt here. Finding the leader and retrying stay with the `Client` in the event loop,
which continues a write with the same session and serial.

A store has one blocking connection. Concurrent threads go through the event loop, where their requests are
batched.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Sequence
from typing import Any, Protocol, TypeVar

from neumann.client.client import ATTEMPT_S, RETRIED, Client, bytes_in
from neumann.client.link import Link
from neumann.client.row_cache import MISS
from neumann.client.rows import Rows
from neumann.env.blocking_connection import BlockingConnection, is_from_signal_handler
from neumann.env.clock import RealClock
from neumann.env.identity import process_id
from neumann.env.loop_thread import LoopThread
from neumann.errors import NeumannError, OutcomeUnknown, Unavailable
from neumann.format import command
from neumann.format.times import NS_PER_S
from neumann.machine.outcome import Outcome, index_of

T = TypeVar("T")
_BYTES_MAX = 256 * 1024
"""Larger writes gain nothing here, and count against the client's limit on bytes in flight."""
_CONNECT_AGAIN_S = 10.0
_CONTENDED_S = 0.02


class Runner(Protocol):
    """Runs a coroutine to its end, and blocks meanwhile."""

    def __call__(self, work: Coroutine[Any, Any, T], /) -> T: ...


def finish(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine of a BlockingClient."""
    try:
        work.send(None)
    except StopIteration as end:
        return end.value  # type: ignore[no-any-return]
    raise AssertionError("a coroutine of the blocking path was suspended")


class BlockingLink:
    """A second connection to the node that the client's link leads to, with a session of its own. Only the
    thread that has acquired it may call it."""

    def __init__(self, client: Client, thread: LoopThread) -> None:
        self.client = client
        self.session = self.serial = 0
        self._thread = thread
        self._process = process_id()
        self._link = Link()
        self._connection: BlockingConnection | None = None
        self._connect_at_s = self._contended_s = 0.0
        self.users: set[object] = set()
        """A caller that adds itself and is the only one owns the link. Ctrl-C could leave a lock held."""

    @property
    def last_link(self) -> Link | None:
        """The client's link to the node that got the last request; None if that request was not sent."""
        return self._link if self._connection is not None else None

    @property
    def is_contended(self) -> bool:
        """Whether threads have met here recently. A request that bypassed their batches would slow them."""
        return _now_s() - self._contended_s < _CONTENDED_S

    def acquire(self, user: object) -> bool:
        """False if this request has to go through the event loop. Always discard `user` from `users` next."""
        if self._process != process_id() or self._thread.is_current:
            return False
        link = self.client._link_to_follow(self._thread.loop)
        if link is None or (link is self._link and not self._connection and _now_s() < self._connect_at_s):
            return False
        self.users.add(user)
        if len(self.users) > 1:
            self._contended_s = _now_s()
            return False
        if link is not self._link:
            self._connection, self._link = None, link
        return True

    def call(self, method: str, params: Sequence[Any], begun_s: float) -> Any:
        """One attempt. Unavailable if the request was not sent, OutcomeUnknown if it had no response."""
        wait_s = min(ATTEMPT_S, self.client._timeout_s / 2)
        deadline_s = begun_s + self.client._timeout_s - wait_s  # for the start of the last wait
        if (connection := self._connection) is None or not connection.is_usable:
            self._connection, self._connect_at_s = None, _now_s() + _CONNECT_AGAIN_S
            self._connection = connection = self._connect(wait_s, deadline_s)
        return connection.call(method, params, deadline_s)

    def close(self) -> None:
        """A call in flight ends without its response."""
        connection, self._connection = self._connection, None
        if connection is not None and self._process == process_id():
            connection.interrupt()

    def _connect(self, wait_s: float, deadline_s: float) -> BlockingConnection:
        cluster = self.client._cluster
        try:
            connection = BlockingConnection(self._link.address, cluster.credentials.context, wait_s)
            hello = connection.call("hello", cluster.greeting(), deadline_s)
        except (OSError, NeumannError) as error:  # the ordinary path reports it, if it is affected too
            if is_from_signal_handler(error):
                raise
            raise Unavailable(f"no second connection: {error}") from None
        if not hello.get("has_spare_connections"):
            raise Unavailable("the node has no connection to spare, or is of a release before 0.4.0")
        return connection


class BlockingClient(Rows):
    """`run` runs a coroutine in the client's event loop."""

    def __init__(self, link: BlockingLink, run: Runner) -> None:
        self._link, self._client, self._run = link, link.client, run
        self._starting_watches = link.client._starting_watches

    async def _read(self, table: str, key: str, stale: bool) -> Sequence[Any] | None:
        cache = self._client._row_cache()
        if (version := cache.find(table, key, stale)) is MISS:
            keep = cache.expect(table, key, stale)
            version = keep(self._call("get", (table, key, stale)))
        return version

    async def _read_all(self, rows: Sequence[Sequence[Any]]) -> Sequence[Sequence[Any] | None]:
        return self._run(self._client._read_all(rows))

    async def _page(
        self, table: str, start: str, stop: str, prefix: str, limit: int, reverse: bool, stale: bool
    ) -> tuple[Sequence[Any], str]:
        rows, cursor = self._call("scan", (table, start, stop, prefix, limit, reverse, stale))
        return rows, cursor

    async def _commit(self, plain: command.Command) -> int:
        link = self._link
        while bytes_in(plain[6]) <= _BYTES_MAX:
            try:
                if not link.acquire(self):
                    break
                if not link.session:  # this may change the node, so the link is acquired again
                    link.serial = 0
                    link.session = index_of(*self._call_repeatable("write", (command.encode_open(),)))
                elif (index := self._commit_in_session(plain)) is not None:
                    return index
            finally:
                link.users.discard(self)
        return self._run(self._client._commit(plain))

    async def _await_watches(self) -> None:
        if self._starting_watches:
            self._run(self._client._await_watches())

    async def _feature_level(self) -> int:
        level = self._client._level
        return level if level >= command.EXPIRY_LEVEL else self._run(self._client._feature_level())

    async def _sleep(self, seconds: float) -> None:
        self._run(asyncio.sleep(seconds))

    def _time_s(self) -> float:
        return _now_s()

    def _call(self, method: str, params: Sequence[Any]) -> Any:
        try:
            if self._link.acquire(self):
                return self._call_repeatable(method, params)
        finally:
            self._link.users.discard(self)
        return self._run(self._client._call(method, params))

    def _call_repeatable(self, method: str, params: Sequence[Any]) -> Any:
        link, begun_s = self._link, _now_s()
        try:
            return link.call(method, params, begun_s)
        except NeumannError as error:
            if error.code not in RETRIED:
                raise
        return self._run(self._client._call_again(link.last_link, _now_s() - begun_s, method, params))

    def _commit_in_session(self, plain: command.Command) -> int | None:
        """None if the session had expired, and nothing was written."""
        link = self._link
        link.serial += 1
        raw, begun_s = command.encode((*plain[:4], link.session, link.serial, plain[6])), _now_s()
        try:
            (index, outcome), was_open = link.call("write", (raw,), begun_s), False
        except NeumannError as error:
            if error.code not in RETRIED:
                raise
            (index, outcome), was_open = self._write_again(raw, begun_s, isinstance(error, OutcomeUnknown))
        if outcome == Outcome.SESSION_EXPIRED:
            link.session = 0
            if not was_open:
                return None
        return index_of(index, outcome)

    def _write_again(self, raw: bytes, begun_s: float, is_open: bool) -> tuple[tuple[int, int], bool]:
        try:
            return self._run(
                self._client._write_again(self._link.last_link, _now_s() - begun_s, raw, is_open)
            )
        except Unavailable as error:  # it would promise that nothing was written
            if not is_open:
                raise
            raise OutcomeUnknown(
                f"the outcome of a write is unknown: {error.message}",
                remedy="read the row to see whether it took effect",
            ) from error


def _now_s() -> float:
    return RealClock.monotonic_ns() / NS_PER_S
