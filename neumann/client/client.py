"""`Client`: a Store over the network.

The client sends requests to the leader and follows leader changes (contact.py). Until `timeout_s` it retries
reads, and requests that certainly had no effect.

Each write carries a session id and a serial number (Raft thesis 6.3), and the cluster applies each serial
once. So the client also retries a write whose outcome it does not know, and raises OutcomeUnknown only at the
timeout. At most SESSION_SERIALS_MAX writes are in flight. Further ones queue in the client, and time out only
when the server has not responded to any request for `timeout_s`.

A rejection (Paused, BackPressure, DiskFull) means that nothing was written, and is raised immediately. After
an attempt without a response it proves nothing about that attempt, so the client keeps retrying.

The leader does not log that it refused a transaction's commit, or a command above its own limits. After an
attempt without a response, that attempt may still pass later. So the client then sends a command that cannot
succeed, with the same serial: whichever is first in the log decides.

The client pins the cluster id and the timeline of the first response. If they change, it raises WrongHistory
or TimelineChanged.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Self, cast

from neumann.client import arguments
from neumann.client.contact import Cluster, Contact
from neumann.client.link import Link
from neumann.client.row_cache import NO_CACHE, RowCache
from neumann.client.session import Session
from neumann.client.store import Store
from neumann.client.transaction import Span
from neumann.client.urgent import UrgentContact
from neumann.client.watch import WATCH_S
from neumann.config import split_address
from neumann.env import local
from neumann.env.identity import process_id
from neumann.env.tls import Credentials
from neumann.errors import (
    BadInput,
    Forbidden,
    NeumannError,
    OutcomeUnknown,
    Paused,
    RefusedByState,
    Unauthorized,
    Unavailable,
)
from neumann.format import command
from neumann.format.command import EXPIRY_LEVEL, Command
from neumann.format.status import Status
from neumann.machine.outcome import Outcome, index_of
from neumann.query.statement import Params, QueryResult

ATTEMPT_S = 2.0
"""The timeout of one attempt at a write, get or watch: a dead machine does not close the connection."""
_RETRY_S = 0.05
_NOT_DONE = ("unavailable", "not_leader")
"""Errors that a leader change resolves. All others are raised to the caller."""
RETRIED = (*_NOT_DONE, "outcome_unknown")
_TIMEOUT_S = 10.0
_VOID = command.batch([(command.CHECK, "neumann", "void", (command.REVISION, 0), None)])
"""No row has revision 0."""


class Client(Store):
    """A Store over the network, created by `neumann.connect`. It connects on first use."""

    def __init__(
        self,
        addresses: Sequence[str],
        timeout_s: float = _TIMEOUT_S,
        credentials: Credentials | None = None,
    ) -> None:
        if not addresses:
            raise BadInput("no address to connect to", remedy='neumann.connect("host:7878,host:7878")')
        for address in addresses:
            if not local.is_address(address):
                split_address(address)
        self._cluster = Cluster(list(addresses), credentials=credentials or Credentials())
        self._timeout_s = arguments.seconds("timeout_s", timeout_s)
        self._contacts: dict[asyncio.AbstractEventLoop, Contact] = {}
        self._urgent: dict[Contact, UrgentContact] = {}
        self._level = 1

    @property
    def cluster_id(self) -> bytes | None:
        """The pinned cluster id; None before the first response."""
        return self._cluster.cluster_id

    @property
    def timeline(self) -> str | None:
        """The pinned timeline; None before the first response."""
        return self._cluster.timeline

    async def __aenter__(self) -> Self:
        """Wait for a leader until `timeout_s`. The servers may still be starting."""
        deadline = self._deadline()
        error: Unavailable | None = None
        try:
            async with asyncio.timeout_at(deadline):
                while True:
                    try:
                        await self._here().link()
                        return self
                    except Unavailable as caught:
                        error = caught
                    await asyncio.sleep(_RETRY_S)
        except TimeoutError:
            raise error or Unavailable(f"no node responded within {self._timeout_s:g} s") from None

    async def close(self) -> None:
        """Close the connections of this event loop."""
        contact = self._here()
        try:
            await self._background.drain()
        finally:
            contact.close()
            if urgent := self._urgent.pop(contact, None):
                urgent.close()

    def _check_open(self) -> None:
        """Raise if a request must not be retried because of `close`. A client connects again instead."""

    def _here(self) -> Contact:
        """The contact of the running event loop."""
        loop = asyncio.get_running_loop()
        contact = self._contacts.get(loop)
        if contact is None:  # single dict operations only: loops in other threads do the same
            contact = self._contacts[loop] = Contact(self._cluster, self._timeout_s)
            for other, ended in self._contacts.copy().items():
                if other.is_closed():
                    self._contacts.pop(other, None)
                    self._urgent.pop(ended, None)
        elif contact.process != process_id():  # in the parent's session, a write would pass for a repetition
            raise Unavailable(
                "this event loop used the store before a fork",
                remedy="create a new event loop in the child",
                detail={"unusable": True},
            )
        return contact

    async def write(self, raw: bytes) -> int:
        """Commit one encoded command (format/command.py), in its own session if it has one. Returns its
        index."""
        plain = command.decode(raw)
        await self._await_watches()
        if plain[4] or plain[5]:
            (index, outcome), _ = await self._until_known(raw, self._deadline())
            return index_of(index, outcome)
        return await self._commit(plain)

    async def _query(self, sql: str, params: Params, stale: bool, rows_max: int | None) -> QueryResult:
        response = await self._call("query", (sql, params, stale, rows_max))
        return QueryResult(list(response[0]), list(response[1]), response[2])

    async def tables(self, *, stale: bool = False) -> list[str]:
        return list(await self._call("tables", (bool(stale),)))

    async def status(self) -> Status:
        return Status(await self._call("status", ()))

    async def snapshot(self) -> dict[str, Any]:
        return dict(await self._call("admin.snapshot", ({"timeout_s": self._timeout_s},)))

    async def restore_point(self, name: str) -> dict[str, Any]:
        return dict(await self._call("admin.restore_point", ({"name": arguments.text("name", name)},)))

    async def _operation(self, name: str, inputs: Mapping[str, object]) -> Mapping[str, Any]:
        return dict(await self._call(f"op.{name}", (inputs,), repeatable=True))

    async def _read(self, table: str, key: str, stale: bool) -> Sequence[Any] | None:
        return cast("Sequence[Any] | None", await self._call("get", (table, key, stale)))

    async def _page(
        self, table: str, start: str, stop: str, prefix: str, limit: int, reverse: bool, stale: bool
    ) -> tuple[Sequence[Any], str]:
        rows, cursor = await self._call("scan", (table, start, stop, prefix, limit, reverse, stale))
        return rows, cursor

    async def _feature_level(self) -> int:
        if self._level < EXPIRY_LEVEL:  # it rises when the last node is upgraded
            hello = await self._call("hello", self._cluster.greeting(), repeatable=True)
            self._level = hello.get("feature_level", 1)
        return self._level

    async def _changes(
        self, table: str, prefix: str, since: int | None, wait_s: float
    ) -> tuple[Sequence[Any], int]:
        """A watch is a long poll, so it does not count against the limit on concurrent calls."""
        wait_s = min(wait_s, WATCH_S, self._timeout_s / 3)
        params = (table, prefix, since, wait_s, self.timeline or "")
        changes, through = await self._request(
            self._here(), "watch", params, self._deadline(), repeatable=True, attempt_s=wait_s + ATTEMPT_S
        )
        return changes, through

    # --- writes ----------------------------------------------------------------------------------

    async def _commit(self, plain: Command) -> int:
        """Commit a command in this client's session.

        If the session had expired before the first attempt, nothing was written, and a new one is used.
        Fields after the command's seven are the further params of `write_if`."""
        contact, begun_s = self._here(), asyncio.get_running_loop().time()
        head, value = plain[:4], plain[6]
        while True:
            session = contact.session or await self._open_session(contact, begun_s)
            serial = await session.take(bytes_in(value))
            try:
                raw = command.encode((*head, session.id, serial, value))
                deadline = contact.deadline(begun_s, self._timeout_s)
                (index, outcome), was_open = await self._until_known(raw, deadline, plain[7:])
            finally:
                session.end(serial)
            if outcome == Outcome.SESSION_EXPIRED and contact.session is session:
                contact.session = None
            if outcome != Outcome.SESSION_EXPIRED or was_open:
                return index_of(index, outcome)

    async def _commit_if(self, plain: Command, since: int, spans: Sequence[Span]) -> int:
        with _needing_transactions():
            return await self._commit((*plain, since, spans))

    async def _validate(
        self, since: int, spans: Sequence[Span], rows: Sequence[tuple[str, str, int]]
    ) -> bool:
        with _needing_transactions():
            return bool(await self._call("validate", (since, spans, rows), repeatable=True))

    async def _commit_urgently(self, plain: Command) -> int:
        contact = self._here()
        if contact not in self._urgent:
            self._urgent[contact] = UrgentContact(self._cluster, self._timeout_s)
        return index_of(*await self._urgent[contact].write(command.encode(plain)))

    async def _open_session(self, contact: Contact, begun_s: float) -> Session:
        async with contact.opening:
            if contact.session is None:
                contact.deadline(begun_s, self._timeout_s)
                index, outcome = await self._call("write", (command.encode_open(),), repeatable=True)
                contact.session = Session(index_of(index, outcome))
            return contact.session

    async def _until_known(
        self, raw: bytes, deadline: float, ranges: Sequence[object] = (), *, is_open: bool = False
    ) -> tuple[tuple[int, int], bool]:
        """Retry a command that has a session until there is a response.

        Returns ((index, outcome), whether an earlier attempt may have reached the cluster).
        """
        contact, loop = self._here(), asyncio.get_running_loop()
        is_void = False
        invalid: BadInput | None = None
        while True:
            link = None
            try:
                async with asyncio.timeout_at(deadline):
                    link = await contact.link()
                async with asyncio.timeout_at(min(deadline, loop.time() + ATTEMPT_S)):
                    index, outcome = await link.call("write_if" if ranges else "write", (raw, *ranges))
                    contact.responded_s = loop.time()
                if invalid is not None and outcome == Outcome.CONDITION_FAILED:
                    raise invalid
                return (index, outcome), is_open
            except TimeoutError:
                is_open = is_open or link is not None
                error: NeumannError = Unavailable(f"no response to a write within {self._timeout_s:g} s")
            except (Unavailable, OutcomeUnknown, Paused) as caught:
                error = caught
                is_open = is_open or isinstance(caught, OutcomeUnknown)
                if not is_open and caught.code not in _NOT_DONE:
                    raise
            except NeumannError as caught:
                if is_open and isinstance(caught, Unauthorized):  # a token was revoked between two attempts
                    raise type(caught)(
                        f"{caught.message}; an earlier attempt of this write may have taken effect",
                        remedy=caught.remedy,
                        detail={**caught.detail, "outcome_unknown": True},
                    ) from caught
                invalid = caught if isinstance(caught, BadInput) else None
                if is_void or not (is_open and (ranges or invalid)):
                    raise
                is_void = True
                raw, ranges = command.with_session(command.encode(_VOID), *command.session_of(raw)), ()
                continue
            if link is not None:
                contact.leave(link)  # its machine may be dead
            if loop.time() + _RETRY_S >= deadline:
                if not is_open:
                    raise error
                raise OutcomeUnknown(
                    f"the outcome of a write is unknown after {self._timeout_s:g} s: {error.message}",
                    remedy="read the row to see whether it took effect",
                )
            await asyncio.sleep(_RETRY_S)

    def _deadline(self) -> float:
        return asyncio.get_running_loop().time() + self._timeout_s

    # --- requests to the leader ------------------------------------------------------------------

    async def _call(
        self, method: str, params: Sequence[Any], *, repeatable: bool = False, spent_s: float = 0.0
    ) -> Any:
        """Send a request to the leader, within the limit on concurrent calls.

        Reads and `repeatable` requests are also retried after a broken connection.
        """
        contact, begun_s = self._here(), asyncio.get_running_loop().time() - spent_s
        repeatable = repeatable or method in ("get", "scan", "query", "tables", "status")
        async with contact.turns:
            deadline = contact.deadline(begun_s, self._timeout_s)
            attempt_s = (
                ATTEMPT_S if method in ("get", "validate") else math.inf
            )  # other requests may take long
            response = await self._request(
                contact, method, params, deadline, repeatable=repeatable, attempt_s=attempt_s
            )
            contact.responded_s = contact.loop.time()
            return response

    async def _request(
        self,
        contact: Contact,
        method: str,
        params: Sequence[Any],
        deadline: float,
        *,
        repeatable: bool,
        attempt_s: float,
    ) -> Any:
        """Send a request, and retry it if it certainly had no effect. Without a response in `attempt_s`,
        look for the leader again and double that timeout, because the leader may only be slow."""
        while True:
            link = None
            self._check_open()
            try:
                async with asyncio.timeout_at(deadline) as limit:
                    if method == "status" and (report := await contact.status_without_leader()):
                        return report
                    link = await contact.link()
                    limit.reschedule(min(deadline, contact.loop.time() + attempt_s))
                    if method.startswith("admin.") and not link.leads:  # only the leader accepts admin.*
                        return await link.call(method.removeprefix("admin."), tuple(params[0].values()))
                    return await link.call(method, params)
            except TimeoutError:
                may_be_done = link is not None and not repeatable
                if link is not None:
                    contact.leave(link)  # its machine may be dead
                if repeatable and contact.loop.time() + _RETRY_S < deadline:
                    attempt_s *= 2
                    continue
                text = f"no response to {method} within {self._timeout_s:g} s"
                raise (OutcomeUnknown if may_be_done else Unavailable)(text) from None
            except asyncio.CancelledError:
                if link is not None and method == "query":
                    contact.leave(link)  # the server ends a query when its connection ends
                raise
            except (Unavailable, OutcomeUnknown) as error:
                may_be_done = isinstance(error, OutcomeUnknown) and not repeatable
                is_final = error.code not in RETRIED
                if may_be_done or is_final or asyncio.get_running_loop().time() + _RETRY_S >= deadline:
                    raise
                if link is not None:
                    contact.leave(link)
                await asyncio.sleep(_RETRY_S)

    # --- for the blocking path (blocking_client.py) ----------------------------------------------

    def _row_cache(self) -> RowCache:
        return NO_CACHE

    def _link_to_follow(self, loop: asyncio.AbstractEventLoop) -> Link | None:
        """The link of that loop, if another thread may send requests to the same node."""
        contact = self._contacts.get(loop)
        return contact.settled_link if contact is not None else None

    async def _call_again(
        self, failed: Link | None, spent_s: float, method: str, params: Sequence[Any]
    ) -> Any:
        """Continue a repeatable request whose first attempt has failed at the node of that link."""
        contact = self._here()
        contact.responded_s = contact.responded_s or contact.loop.time() - spent_s
        if failed is not None:
            contact.leave(failed)
        return await self._call(method, params, repeatable=True, spent_s=spent_s)

    async def _write_again(
        self, failed: Link | None, spent_s: float, raw: bytes, is_open: bool
    ) -> tuple[tuple[int, int], bool]:
        """The same for a write with a session. `is_open`: that attempt may have reached the cluster."""
        if failed is not None:
            self._here().leave(failed)
        return await self._until_known(raw, self._deadline() - spent_s, is_open=is_open)


@contextmanager
def _needing_transactions() -> Iterator[None]:
    """Explain how a node before release 0.4.0 refuses a method. Only its wording tells that case apart."""
    try:
        yield
    except (BadInput, Forbidden) as error:
        if "is not a method of this server" not in error.message and "an unknown method" not in error.message:
            raise
        raise RefusedByState(
            "a node is too old for this transaction; nothing was written",
            remedy="upgrade every node to release 0.4.0 or later",
            detail={"reason": "node_too_old"},
        ) from error


def bytes_in(value: Any) -> int:
    packed = [op[4] for op in value] if isinstance(value, list | tuple) else [value]
    return sum(len(one) for one in packed if one is not None)
