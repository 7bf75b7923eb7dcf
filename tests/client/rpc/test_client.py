"""The client against servers that give prepared answers: which requests it repeats, and which not."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

import neumann
from neumann.client.rpc import contact
from neumann.client.rpc.session import Session
from neumann.errors import (
    BackPressure,
    ConditionFailed,
    NeumannError,
    OutcomeUnknown,
    Paused,
    SessionExpired,
    TimelineChanged,
    Unauthorized,
    Unavailable,
)
from neumann.format import command, rpc
from neumann.format.limits import SESSION_SERIALS_MAX
from neumann.format.naming import read_naming
from neumann.storage.machine.outcome import Outcome

Responder = Callable[[str], Any]
"""The response to a method: a result, a NeumannError, a future of either, or HANG_UP. For the write that
opens a session the name is "open"."""

SESSION = (5, 0)
HANG_UP = object()

HELLO = {
    "cluster_id": bytes(16),
    "timeline": "1-00",
    "node_id": "n1",
    "leader": "n1",
    "members": {"n1": "127.0.0.1:1"},
    "limits": {"query_timeout_s": 1.0},
}
_FIXED = {"hello": HELLO, "name": (6, Outcome.PAUSED)}
"""The outcome of a naming entry must not matter."""

pytestmark = pytest.mark.usefixtures("clock_without_stalls")


class Peer(asyncio.Protocol):
    """A connection to the leader of a cluster of one; the test chooses its responses."""

    def __init__(self, respond: Responder, open_ones: set[Peer], sent: list[tuple[int, int]]) -> None:
        self._responder = respond
        self._sent = sent
        self._open_ones = open_ones
        self._unpacker = rpc.new_unpacker()
        self._tasks: set[asyncio.Task[None]] = set()
        self.transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        self._open_ones.add(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._open_ones.discard(self)
        for task in self._tasks:
            task.cancel()

    def data_received(self, data: bytes) -> None:
        self._unpacker.feed(data)
        for _, call_id, called, params in self._unpacker:
            method = called
            if called == "write":
                fields = command.decode(params[0])
                if fields[0] == command.OPEN:
                    method = "open"
                elif read_naming(fields):
                    method = "name"
                else:
                    self._sent.append((fields[4], fields[5]))
            self._tasks.add(asyncio.create_task(self._respond(call_id, method)))

    async def _respond(self, call_id: int, method: str) -> None:
        response = _FIXED.get(method) or self._responder(method)
        if isinstance(response, asyncio.Future):
            response = await response
        if response is HANG_UP:
            self.transport.abort()
            return
        error, result = (
            (rpc.error_to_wire(response), None) if isinstance(response, NeumannError) else (None, response)
        )
        self.transport.write(rpc.pack((rpc.RESPONSE, call_id, error, result)))


def writes(*responses: Any) -> Responder:
    """Opens sessions, and gives these responses to writes, one after the other."""
    left = iter(responses)
    return lambda method: SESSION if method == "open" else next(left)


@asynccontextmanager
async def server(
    respond: Responder, sent: list[tuple[int, int]] | None = None, port: int = 0
) -> AsyncIterator[str]:
    """A server; gives its address. `sent` gets (session, serial) of each write."""
    recorded = [] if sent is None else sent
    peers: set[Peer] = set()
    listener = await asyncio.get_running_loop().create_server(
        lambda: Peer(respond, peers, recorded), "127.0.0.1", port
    )
    async with listener:
        try:
            yield f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        finally:
            for peer in list(peers):
                peer.transport.abort()


async def test_requests_that_did_nothing_are_repeated() -> None:
    responses = writes(Unavailable("no leader"), Unavailable("no leader"), (7, 0))
    async with server(responses) as address, neumann.connect(address) as db:
        assert await db.put("t", "k", 1) == 7


@pytest.mark.parametrize("error", [BackPressure("slow down"), Paused("by n1"), TimelineChanged("x")])
async def test_refusals_for_the_caller_are_not_repeated(error: NeumannError) -> None:
    async with server(writes(error)) as address, neumann.connect(address) as db:
        with pytest.raises(type(error)):
            await db.put("t", "k", 1)


@pytest.mark.parametrize(
    "lost", [HANG_UP, OutcomeUnknown("perhaps"), Unavailable("no leader"), Paused("by n1"), BackPressure("!")]
)
async def test_a_write_whose_outcome_is_unknown_is_sent_again_under_its_serial(lost: Any) -> None:
    """After an attempt without an answer a refusal says nothing about that attempt."""
    sent: list[tuple[int, int]] = []
    responses = writes((6, 0), HANG_UP, lost, (7, 0), (8, 0))
    async with server(responses, sent) as address, neumann.connect(address) as db:
        assert [await db.put("t", "k", 1) for _ in range(3)] == [6, 7, 8]
    assert sent == [(5, 1), (5, 2), (5, 2), (5, 2), (5, 3)]


@pytest.mark.parametrize("lost", [(), (HANG_UP,)])
async def test_a_serial_that_a_pause_used_up_is_not_sent_again(lost: tuple[Any, ...]) -> None:
    """A new leader can log a write after a pause that it has inherited and not yet applied."""
    sent: list[tuple[int, int]] = []
    responses = writes(*lost, (7, Outcome.PAUSED), (9, Outcome.APPLIED))
    async with server(responses, sent) as address, neumann.connect(address) as db:
        with pytest.raises(Paused):
            await db.put("t", "k", 1)
        assert await db.put("t", "k", 1) == 9
    assert sent == [(5, 1)] * (len(lost) + 1) + [(5, 2)]


@pytest.mark.parametrize("lost", [HANG_UP, OutcomeUnknown("perhaps")])
async def test_a_restore_point_whose_outcome_is_unknown_is_not_requested_again(lost: Any) -> None:
    """It is in no session, so a second request would not be recognised."""
    methods: list[str] = []

    def respond(method: str) -> Any:
        methods.append(method)
        return lost

    async with server(respond) as address, neumann.connect(address) as db:
        with pytest.raises(OutcomeUnknown):
            await db.restore_point("before")
    assert methods == ["admin.restore_point"]


async def test_a_write_is_unknown_only_when_its_time_is_over() -> None:
    async with (
        server(lambda method: SESSION if method == "open" else HANG_UP) as address,
        neumann.connect(address, timeout_s=0.3) as db,
    ):
        with pytest.raises(OutcomeUnknown, match=r"0\.3 s"):
            await db.put("t", "k", 1)


@pytest.mark.parametrize("first", [HANG_UP, Unavailable("no leader")])
async def test_a_revoked_token_says_nothing_about_an_unanswered_attempt(first: Any) -> None:
    async with server(writes(first, Unauthorized("revoked"))) as address, neumann.connect(address) as db:
        with pytest.raises(Unauthorized) as raised:
            await db.put("t", "k", 1)
    assert raised.value.detail.get("outcome_unknown", False) == (first is HANG_UP)


async def test_an_outcome_of_an_earlier_try_counts() -> None:
    responses = writes(HANG_UP, (7, Outcome.CONDITION_FAILED))
    async with server(responses) as address, neumann.connect(address) as db:
        with pytest.raises(ConditionFailed):
            await db.put("t", "k", 1, if_absent=True)


async def test_a_session_that_expired_between_two_commands_is_replaced() -> None:
    """The command had not been sent before, so nothing was done, and the caller notices nothing."""
    sent: list[tuple[int, int]] = []
    sessions = iter([(5, 0), (9, 0)])
    ends = iter([(6, 0), (8, Outcome.SESSION_EXPIRED), (10, 0)])
    responses = lambda method: next(sessions if method == "open" else ends)  # noqa: E731
    async with server(responses, sent) as address, neumann.connect(address) as db:
        assert [await db.put("t", "k", 1) for _ in range(2)] == [6, 10]
    assert sent == [(5, 1), (5, 2), (9, 1)]


async def test_a_session_that_expired_between_two_tries_is_reported() -> None:
    """The cluster no longer knows whether the first attempt was done, so the client must not send it as a new
    one."""
    responses = writes(HANG_UP, (8, Outcome.SESSION_EXPIRED), (11, 0))
    async with server(responses) as address, neumann.connect(address) as db:
        with pytest.raises(SessionExpired):
            await db.put("t", "k", 1)
        assert await db.put("t", "k", 1) == 11


async def test_writes_at_once_share_a_session_and_its_window() -> None:
    """No more serials are open at a time than the cluster remembers."""
    sent: list[tuple[int, int]] = []
    held: list[asyncio.Future[Any]] = []

    def respond(method: str) -> Any:
        if method in ("open", "tables"):
            return SESSION if method == "open" else []
        held.append(asyncio.get_running_loop().create_future())
        return held[-1]

    async with server(respond, sent) as address, neumann.connect(address) as db:
        writing = [asyncio.create_task(db.put("t", f"{n}", n)) for n in range(SESSION_SERIALS_MAX + 5)]
        while len(sent) < SESSION_SERIALS_MAX:
            await asyncio.sleep(0.005)
        await db.tables()  # what was sent before it has arrived
        assert sorted(sent) == [(5, serial) for serial in range(1, SESSION_SERIALS_MAX + 1)]
        held[1].set_result((7, 0))
        await writing[1]
        await db.tables()
        assert len(sent) == SESSION_SERIALS_MAX, "the oldest is still open"
        held[0].set_result((6, 0))
        while len(sent) < SESSION_SERIALS_MAX + 2:
            await asyncio.sleep(0.005)
        writing[-1].cancel()
        while sum(task.done() for task in writing) < len(writing):
            for number, future in enumerate(held):
                if not future.done():
                    future.set_result((6 + number, 0))
            await asyncio.sleep(0.005)
    assert len(set(sent)) == len(sent) == SESSION_SERIALS_MAX + 4


async def test_a_cancelled_turn_goes_to_the_next() -> None:
    session = Session(5)
    serials = [await session.take() for _ in range(SESSION_SERIALS_MAX)]
    gone, waits = asyncio.create_task(session.take()), asyncio.create_task(session.take())
    await asyncio.sleep(0)
    session.end(serials[0])
    gone.cancel()
    assert await asyncio.wait_for(waits, 1) == SESSION_SERIALS_MAX + 1


async def test_a_command_with_its_own_session_keeps_it() -> None:
    sent: list[tuple[int, int]] = []
    raw = command.with_session(command.encode_put("t", "k", b"\x01"), 77, 3)
    async with server(writes(HANG_UP, (7, 0)), sent) as address, neumann.connect(address) as db:
        assert await db.write(raw) == 7
    assert sent == [(77, 3), (77, 3)]


async def test_a_refused_call_does_not_disturb_the_others() -> None:
    """Bug: a refused call closed the connection for all other calls. Their writes ended as OutcomeUnknown,
    although the answers were on their way."""
    held: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    reads = iter([Unavailable("no leader"), None])
    ends = iter([SESSION, (6, 0), held])
    async with (
        server(lambda method: next(reads) if method == "get" else next(ends)) as address,
        neumann.connect(address) as db,
    ):
        await db.put("t", "k", 0)
        writing = asyncio.create_task(db.put("t", "k", 1))
        await asyncio.sleep(0)  # now it has been sent
        assert await db.get("t", "k") is None
        held.set_result((7, 0))
        assert await writing == 7


async def test_no_response_is_unknown_only_for_a_write_that_was_sent() -> None:
    """Bug: a write ended as unknown when the time was over while the client was still looking for a
    leader."""
    never: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    async with server(lambda _: never) as address, neumann.connect(address, timeout_s=0.1) as db:
        with pytest.raises(Unavailable):
            await db.put("t", "k", 1)  # no session was opened
    responses = iter([SESSION, never, never])
    async with server(lambda _: next(responses)) as address, neumann.connect(address, timeout_s=0.1) as db:
        with pytest.raises(OutcomeUnknown):
            await db.put("t", "k", 1)
        with pytest.raises(Unavailable):
            await db.get("t", "k")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        with pytest.raises(Unavailable):
            await neumann.connect(address, timeout_s=0.1).put("t", "k", 1)


async def test_the_client_leaves_a_silent_server() -> None:
    """Bug: the client kept the connection to a leader whose machine had died. Every call on it timed out,
    long after another node led."""
    never: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    responses = writes(never, (7, 0))
    async with server(responses) as address, neumann.connect(address, timeout_s=0.2) as db:
        silent = await db.transport._here().link()
        with pytest.raises(OutcomeUnknown):
            await db.put("t", "k", 1)
        assert await db.put("t", "k", 1) == 7
        assert await db.transport._here().link() is not silent


async def test_connecting_waits_while_a_cluster_looks_for_a_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: during a failover a new client failed at once, since all nodes still named the dead leader."""
    monkeypatch.setitem(HELLO, "leader", "n2")
    async with server(writes((7, 0))) as address:
        asyncio.get_running_loop().call_later(0.2, HELLO.__setitem__, "leader", "n1")
        async with neumann.connect(address) as db:
            assert await db.put("t", "k", 1) == 7
    monkeypatch.setitem(HELLO, "leader", "")
    async with server(writes()) as address:
        with pytest.raises(Unavailable, match="knows no leader"):
            async with neumann.connect(address, timeout_s=0.3):
                pass


async def test_a_follower_passes_calls_on_if_the_leader_is_out_of_reach(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Bug: behind a port-forward the client insisted on the leader's inner address and gave up."""
    monkeypatch.setitem(HELLO, "leader", "n2")
    with socket.create_server(("127.0.0.1", 0)) as closed:
        inner = f"127.0.0.1:{closed.getsockname()[1]}"
    monkeypatch.setitem(HELLO, "members", {"n1": "127.0.0.1:1", "n2": inner})
    methods: list[str] = []

    def respond(method: str) -> Any:
        methods.append(method)
        return {"open": SESSION, "write": (7, 0)}.get(method, {"index": 8})

    async with server(respond) as address, neumann.connect(address) as db:
        assert await db.put("t", "k", 1) == 7
        assert await db.snapshot() == await db.restore_point("x") == {"index": 8}
    assert methods == ["open", "write", "snapshot", "restore_point"]


async def test_a_client_returns_to_the_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(contact, "_SEARCH_S", 0.0)
    monkeypatch.setitem(HELLO, "leader", "n2")
    monkeypatch.setitem(HELLO, "members", {"n2": "127.0.0.1:1"})
    async with server(lambda _: None) as address, neumann.connect(address) as db:
        assert not (await db.transport._here().link()).leads
        HELLO["leader"] = "n1"
        async with asyncio.timeout(5):
            while not (await db.transport._here().link()).leads:
                assert await db.get("t", "k") is None


async def test_connecting_waits_for_a_server_that_starts() -> None:
    """Bug: the first connect failed at once while the server was still starting."""
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
    connecting = asyncio.create_task(neumann.connect(f"127.0.0.1:{port}").__aenter__())
    done, _ = await asyncio.wait((connecting,), timeout=0.2)
    assert not done
    async with server(writes((7, 0)), port=port):
        db = await connecting
        assert await db.put("t", "k", 1) == 7
        await db.close()


@pytest.mark.integration
async def test_waiting_in_the_client_is_not_the_servers_silence() -> None:
    """Bug: of 20,000 puts under one gather, those at the end of the client's queue failed after timeout_s."""

    async def slow() -> Any:
        await asyncio.sleep(0.1)
        return 7, 0

    responses = lambda method: SESSION if method == "open" else asyncio.ensure_future(slow())  # noqa: E731
    async with server(responses) as address, neumann.connect(address, timeout_s=0.4) as db:
        count = 8 * SESSION_SERIALS_MAX
        assert await asyncio.gather(*(db.put("t", "k", n) for n in range(count))) == [7] * count


@pytest.mark.integration
async def test_many_calls_at_once_take_turns() -> None:
    """Bug: the server refused scans above 1000 at a time, and large values came again before they were
    answered."""
    open_ones = most = 0

    async def scan() -> Any:
        nonlocal open_ones, most
        open_ones += 1
        most = max(most, open_ones)
        await asyncio.sleep(0.01)
        open_ones -= 1
        return [], ""

    async with server(lambda _: asyncio.ensure_future(scan())) as address, neumann.connect(address) as db:
        await asyncio.gather(
            *(db.transport.request("scan", ("t", "", "", "", 1, False, False)) for _ in range(1500))
        )
    assert 1 < most < 1000
    session = Session(5)
    await session.take(12 << 20)
    large = asyncio.create_task(session.take(12 << 20))
    await asyncio.sleep(0)
    assert await session.take(1) == 2
    session.end(1)
    assert await large == 3


async def test_no_call_ignores_its_time() -> None:
    """Bug: a query waited 35 s for a silent server, and a snapshot 65 s, whatever timeout_s said."""
    never: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    async with server(lambda _: never) as address, neumann.connect(address, timeout_s=0.3) as db:
        calls = [db.get("t", "k"), db.query("SELECT 1"), db.snapshot(), db.restore_point("x"), db.tables()]
        many = [db.put("t", "k", n) for n in range(3 * SESSION_SERIALS_MAX)]
        async with asyncio.timeout(5):
            results = await asyncio.gather(*calls, *many, return_exceptions=True)
    assert {type(result) for result in results} <= {Unavailable, OutcomeUnknown}
