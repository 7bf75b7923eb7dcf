"""Which requests the client repeats and which not, tested against a fake server with prepared responses.

Before its first write, a client opens a *session*. Each write has the session's id and a *serial* number, by
which a cluster recognizes a repeated write. The response to a write is (log index, outcome), and `put`
returns that index. A session's id is the index of the write that opened it.
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

import neumann
from neumann.client.rpc import contact, transport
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

APPLIED = Outcome.APPLIED
SESSION_ID = 5
SESSION = (SESSION_ID, APPLIED)
"""The response to the write that opens a session."""
HANG_UP = object()
"""In place of a response, the server breaks the connection."""

HELLO = {
    "cluster_id": bytes(16),
    "timeline": "1-00",
    "node_id": "n1",
    "leader": "n1",
    "members": {"n1": "127.0.0.1:1"},
    "limits": {"query_timeout_s": 1.0},
}
_FIXED = {"hello": HELLO, "name": (6, Outcome.PAUSED)}
"""Responses that no test chooses. "name" is the write that names a session; its outcome must not matter."""

pytestmark = pytest.mark.usefixtures("clock_without_stalls")


class Peer(asyncio.Protocol):
    """A connection to the leader of a cluster of one; the test chooses its responses."""

    def __init__(self, respond: Responder, open_peers: set[Peer], sent: list[tuple[int, int]]) -> None:
        self._responder = respond
        self._sent = sent
        self._open_peers = open_peers
        self._unpacker = rpc.new_unpacker()
        self._tasks: set[asyncio.Task[None]] = set()
        self.transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        self._open_peers.add(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._open_peers.discard(self)
        for task in self._tasks:
            task.cancel()

    def data_received(self, data: bytes) -> None:
        self._unpacker.feed(data)
        for _, call_id, called, params in self._unpacker:
            method = self._classify_write(params[0]) if called == "write" else called
            self._tasks.add(asyncio.create_task(self._respond(call_id, method)))

    def _classify_write(self, encoded: bytes) -> str:
        """Return "open", "name" or "write". For the last kind, record its session and serial."""
        fields = command.decode(encoded)
        if fields[0] == command.OPEN:
            return "open"
        if read_naming(fields):
            return "name"
        session, serial = fields[4:6]
        self._sent.append((session, serial))
        return "write"

    async def _respond(self, call_id: int, method: str) -> None:
        response = _FIXED.get(method) or self._responder(method)
        if isinstance(response, asyncio.Future):
            response = await response
        if response is HANG_UP:
            self.transport.abort()
            return

        if isinstance(response, NeumannError):
            error, result = rpc.error_to_wire(response), None
        else:
            error, result = None, response
        self.transport.write(rpc.pack((rpc.RESPONSE, call_id, error, result)))


def respond_to_writes(*responses: Any) -> Responder:
    """Return a responder that opens sessions, and gives these responses to the writes in turn."""
    left = iter(responses)
    return lambda method: SESSION if method == "open" else next(left)


@asynccontextmanager
async def server(
    respond: Responder, sent: list[tuple[int, int]] | None = None, port: int = 0
) -> AsyncIterator[str]:
    """Run a fake server, and yield its address. The (session, serial) of each write is appended to `sent`."""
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
    responses = respond_to_writes(Unavailable("no leader"), Unavailable("no leader"), (7, APPLIED))
    async with server(responses) as address, neumann.connect(address) as db:
        assert await db.put("t", "k", 1) == 7


async def test_by_default_a_query_may_run_until_the_nodes_limit(monkeypatch) -> None:
    """Bug: the default `timeout_s` ended a query long before `query_timeout_s`."""
    monkeypatch.setitem(HELLO, "limits", {"query_timeout_s": 600.0})
    timeout_s = 0.1

    def respond_late(method):
        return asyncio.create_task(asyncio.sleep(2 * timeout_s, "rows")) if method == "query" else None

    async with server(respond_late) as address, neumann.connect(address) as db:
        db.transport.context.timeout_s = timeout_s  # This stands for the default of 10 s.

        assert await db.transport.request("query", ("SELECT 1", ())) == "rows"


@pytest.mark.parametrize("pings", [0, 3], ids=["before the query", "during the query"])
async def test_a_query_does_not_wait_for_the_limit_of_a_node_that_hangs(monkeypatch, pings) -> None:
    """Bug: it failed only after `query_timeout_s`, long after the other nodes had elected a leader."""
    node_limit_s = 600.0
    monkeypatch.setitem(HELLO, "limits", {"query_timeout_s": node_limit_s})
    answers = iter([None] * pings)

    def hang(method):
        return asyncio.Future() if method == "query" else next(answers, asyncio.Future())

    async with server(hang) as address, neumann.connect(address) as db:
        db.transport.context.timeout_s = 0.1  # This stands for the default of 10 s.

        with pytest.raises(Unavailable):
            await asyncio.wait_for(db.query("SELECT 1"), node_limit_s / 100)


async def test_a_timeout_that_was_passed_ends_a_query_before_the_nodes_limit(monkeypatch) -> None:
    monkeypatch.setitem(HELLO, "limits", {"query_timeout_s": 600.0})

    async with server(lambda _: asyncio.Future()) as address, neumann.connect(address, timeout_s=0.1) as db:
        with pytest.raises(Unavailable):
            await db.query("SELECT 1")


@pytest.mark.parametrize("error", [BackPressure("slow down"), Paused("by n1"), TimelineChanged("x")])
async def test_refusals_for_the_caller_are_not_repeated(error: NeumannError) -> None:
    async with server(respond_to_writes(error)) as address, neumann.connect(address) as db:
        with pytest.raises(type(error)):
            await db.put("t", "k", 1)


@pytest.mark.parametrize(
    "second_response",
    [HANG_UP, OutcomeUnknown("perhaps"), Unavailable("no leader"), Paused("by n1"), BackPressure("!")],
    ids=["hang-up", "unknown", "no leader", "paused", "back pressure"],
)
async def test_a_write_whose_outcome_is_unknown_is_sent_again_under_its_serial(second_response: Any) -> None:
    """The second put gets no response at first. A refusal of its retry says nothing about that attempt."""
    sent: list[tuple[int, int]] = []
    responses = respond_to_writes((6, APPLIED), HANG_UP, second_response, (7, APPLIED), (8, APPLIED))

    async with server(responses, sent) as address, neumann.connect(address) as db:
        assert [await db.put("t", "k", 1) for _ in range(3)] == [6, 7, 8]

    assert sent == [(SESSION_ID, 1), (SESSION_ID, 2), (SESSION_ID, 2), (SESSION_ID, 2), (SESSION_ID, 3)]


@pytest.mark.parametrize("lost", [(), (HANG_UP,)], ids=["first attempt", "after a hang-up"])
async def test_a_serial_that_a_pause_used_up_is_not_sent_again(lost: tuple[Any, ...]) -> None:
    """A new leader can log a write after a pause that it has inherited and not yet applied."""
    sent: list[tuple[int, int]] = []
    responses = respond_to_writes(*lost, (7, Outcome.PAUSED), (9, APPLIED))

    async with server(responses, sent) as address, neumann.connect(address) as db:
        with pytest.raises(Paused):
            await db.put("t", "k", 1)
        assert await db.put("t", "k", 1) == 9

    assert sent == [(SESSION_ID, 1)] * (len(lost) + 1) + [(SESSION_ID, 2)]


@pytest.mark.parametrize("lost", [HANG_UP, OutcomeUnknown("perhaps")])
async def test_a_restore_point_whose_outcome_is_unknown_is_not_requested_again(lost: Any) -> None:
    """A restore point belongs to no session, so a second request would not be recognized as a repetition."""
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
    async with (
        server(respond_to_writes(first, Unauthorized("revoked"))) as address,
        neumann.connect(address) as db,
    ):
        with pytest.raises(Unauthorized) as raised:
            await db.put("t", "k", 1)
    assert raised.value.detail.get("outcome_unknown", False) == (first is HANG_UP)


async def test_an_outcome_of_an_earlier_try_counts() -> None:
    responses = respond_to_writes(HANG_UP, (7, Outcome.CONDITION_FAILED))
    async with server(responses) as address, neumann.connect(address) as db:
        with pytest.raises(ConditionFailed):
            await db.put("t", "k", 1, if_absent=True)


async def test_a_session_that_expired_between_two_commands_is_replaced() -> None:
    """The command had not been sent before, so nothing was done, and the caller notices nothing."""
    sent: list[tuple[int, int]] = []
    sessions = iter([SESSION, (9, APPLIED)])
    write_responses = iter([(6, APPLIED), (8, Outcome.SESSION_EXPIRED), (10, APPLIED)])
    responses = lambda method: next(sessions if method == "open" else write_responses)  # noqa: E731

    async with server(responses, sent) as address, neumann.connect(address) as db:
        assert [await db.put("t", "k", 1) for _ in range(2)] == [6, 10]

    assert sent == [(SESSION_ID, 1), (SESSION_ID, 2), (9, 1)]


async def test_a_session_that_expired_between_two_tries_is_reported() -> None:
    """The cluster no longer knows whether the first attempt was applied, so it must not be resent as new."""
    responses = respond_to_writes(HANG_UP, (8, Outcome.SESSION_EXPIRED), (11, APPLIED))

    async with server(responses) as address, neumann.connect(address) as db:
        with pytest.raises(SessionExpired):
            await db.put("t", "k", 1)
        assert await db.put("t", "k", 1) == 11


async def test_writes_at_once_share_a_session_and_its_window() -> None:
    """No more serials are unanswered at a time than the cluster remembers (SESSION_SERIALS_MAX)."""
    sent: list[tuple[int, int]] = []
    pending_responses: list[asyncio.Future[Any]] = []

    def respond(method: str) -> Any:
        if method in ("open", "tables"):
            return SESSION if method == "open" else []
        pending_responses.append(asyncio.get_running_loop().create_future())
        return pending_responses[-1]

    async with server(respond, sent) as address, neumann.connect(address) as db:
        # Of five more writes than fit into the window, only those that fit are sent.
        writing = [asyncio.create_task(db.put("t", f"{n}", n)) for n in range(SESSION_SERIALS_MAX + 5)]
        while len(sent) < SESSION_SERIALS_MAX:
            await asyncio.sleep(0.005)
        await db.tables()  # After this round trip, all earlier requests have arrived.
        assert sorted(sent) == [(SESSION_ID, serial) for serial in range(1, SESSION_SERIALS_MAX + 1)]

        # Answering the second write does not move the window. Answering the first then moves it by two.
        pending_responses[1].set_result((7, APPLIED))
        await writing[1]
        await db.tables()
        assert len(sent) == SESSION_SERIALS_MAX, "the oldest is still open"
        pending_responses[0].set_result((6, APPLIED))
        while len(sent) < SESSION_SERIALS_MAX + 2:
            await asyncio.sleep(0.005)

        # Cancel a write that was not sent yet, and answer all the others.
        writing[-1].cancel()
        while sum(task.done() for task in writing) < len(writing):
            for number, future in enumerate(pending_responses):
                if not future.done():
                    future.set_result((6 + number, APPLIED))
            await asyncio.sleep(0.005)

    assert len(set(sent)) == len(sent) == SESSION_SERIALS_MAX + 4


async def test_a_cancelled_turn_goes_to_the_next() -> None:
    session = Session(SESSION_ID)
    serials = [await session.take() for _ in range(SESSION_SERIALS_MAX)]

    # The window is full. The first waiter is cancelled just as it gets the free serial.
    cancelled = asyncio.create_task(session.take())
    next_waiter = asyncio.create_task(session.take())
    await asyncio.sleep(0)
    session.end(serials[0])
    cancelled.cancel()

    assert await asyncio.wait_for(next_waiter, 1) == SESSION_SERIALS_MAX + 1


async def test_a_command_with_its_own_session_keeps_it() -> None:
    sent: list[tuple[int, int]] = []
    raw = command.with_session(command.encode_put("t", "k", b"\x01"), 77, 3)  # session 77, serial 3

    async with (
        server(respond_to_writes(HANG_UP, (7, APPLIED)), sent) as address,
        neumann.connect(address) as db,
    ):
        assert await db.write(raw) == 7
    assert sent == [(77, 3), (77, 3)]


async def test_a_refused_call_does_not_disturb_the_others() -> None:
    """Bug: a refused call closed the connection for all other calls.

    Their writes ended as OutcomeUnknown, although the responses were in flight.
    """
    delayed_response: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    reads = iter([Unavailable("no leader"), None])
    write_responses = iter([SESSION, (6, APPLIED), delayed_response])

    async with (
        server(lambda method: next(reads) if method == "get" else next(write_responses)) as address,
        neumann.connect(address) as db,
    ):
        await db.put("t", "k", 0)
        writing = asyncio.create_task(db.put("t", "k", 1))
        await asyncio.sleep(0)  # now it has been sent
        assert await db.get("t", "k") is None
        delayed_response.set_result((7, APPLIED))
        assert await writing == 7


async def test_no_response_is_unknown_only_for_a_write_that_was_sent() -> None:
    """Bug: a write ended as unknown when it timed out while the client was still looking for a leader."""
    never: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    async with server(lambda _: never) as address, neumann.connect(address, timeout_s=0.1) as db:
        with pytest.raises(Unavailable):
            await db.put("t", "k", 1)  # no session was opened

    # The session is opened, but neither the write nor the read gets a response.
    responses = iter([SESSION, never, never])
    async with server(lambda _: next(responses)) as address, neumann.connect(address, timeout_s=0.1) as db:
        with pytest.raises(OutcomeUnknown):
            await db.put("t", "k", 1)
        with pytest.raises(Unavailable):
            await db.get("t", "k")

    # The server does not even respond to `hello`.
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        with pytest.raises(Unavailable):
            await neumann.connect(address, timeout_s=0.1).put("t", "k", 1)


async def test_the_client_leaves_a_silent_server() -> None:
    """Bug: the client kept the connection to a leader whose machine had died.

    Every call on it timed out, long after another node had become the leader.
    """
    never: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    responses = respond_to_writes(never, (7, APPLIED))
    async with server(responses) as address, neumann.connect(address, timeout_s=0.2) as db:
        silent = await db.transport._here().link()
        with pytest.raises(OutcomeUnknown):
            await db.put("t", "k", 1)
        assert await db.put("t", "k", 1) == 7
        assert await db.transport._here().link() is not silent


async def test_connecting_waits_while_a_cluster_looks_for_a_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: during a failover a new client failed at once, since all nodes still named the dead leader."""
    monkeypatch.setitem(HELLO, "leader", "n2")
    async with server(respond_to_writes((7, APPLIED))) as address:
        asyncio.get_running_loop().call_later(0.2, HELLO.__setitem__, "leader", "n1")
        async with neumann.connect(address) as db:
            assert await db.put("t", "k", 1) == 7

    # If no leader appears, connecting fails at the timeout.
    monkeypatch.setitem(HELLO, "leader", "")
    async with server(respond_to_writes()) as address:
        with pytest.raises(Unavailable, match="knows no leader"):
            async with neumann.connect(address, timeout_s=0.3):
                pass


async def test_a_follower_passes_calls_on_if_the_leader_is_out_of_reach(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Bug: behind a port-forward, the client insisted on the leader's internal address and gave up."""
    monkeypatch.setitem(HELLO, "leader", "n2")
    with socket.create_server(("127.0.0.1", 0)) as closed:
        unreachable = f"127.0.0.1:{closed.getsockname()[1]}"
    monkeypatch.setitem(HELLO, "members", {"n1": "127.0.0.1:1", "n2": unreachable})
    methods: list[str] = []

    def respond(method: str) -> Any:
        methods.append(method)
        replies = {"open": SESSION, "write": (7, APPLIED), "op.wait_protected": {"index": 8, "problem": ""}}
        return replies.get(method, {"index": 8})

    async with server(respond) as address, neumann.connect(address) as db:
        assert await db.put("t", "k", 1) == 7
        assert await db.snapshot() == {"index": 8}
        assert await db.restore_point("x") == {"index": 8, "archived": True}
    assert methods == ["open", "write", "snapshot", "restore_point", "op.wait_protected"]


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

    async with server(respond_to_writes((7, APPLIED)), port=port):
        db = await connecting
        assert await db.put("t", "k", 1) == 7
        await db.close()


@pytest.mark.integration
async def test_waiting_in_the_client_is_not_the_servers_silence() -> None:
    """Bug: of 20,000 puts under one gather, those at the end of the client's queue failed after timeout_s."""

    async def slow() -> Any:
        await asyncio.sleep(0.1)
        return 7, APPLIED

    responses = lambda method: SESSION if method == "open" else asyncio.ensure_future(slow())  # noqa: E731
    async with server(responses) as address, neumann.connect(address, timeout_s=0.4) as db:
        count = 8 * SESSION_SERIALS_MAX
        assert await asyncio.gather(*(db.put("t", "k", n) for n in range(count))) == [7] * count


@pytest.mark.integration
async def test_many_calls_at_once_take_turns() -> None:
    """Bug: the server refused more than 1000 concurrent scans, and large values were resent unanswered."""
    running_scans = peak_scans = 0

    async def scan() -> Any:
        nonlocal running_scans, peak_scans
        running_scans += 1
        peak_scans = max(peak_scans, running_scans)
        await asyncio.sleep(0.01)
        running_scans -= 1
        return [], ""

    async with server(lambda _: asyncio.ensure_future(scan())) as address, neumann.connect(address) as db:
        await asyncio.gather(
            *(db.transport.request("scan", ("t", "", "", "", 1, False, False)) for _ in range(1500))
        )
    assert 1 < peak_scans < 1000

    # A session also limits the bytes in flight, to 16 MiB. A second large write waits, and a small one
    # passes.
    session = Session(SESSION_ID)
    await session.take(12 << 20)
    large = asyncio.create_task(session.take(12 << 20))
    await asyncio.sleep(0)
    assert await session.take(1) == 2
    session.end(1)
    assert await large == 3


@pytest.mark.parametrize("is_silent", [False, True], ids=["refused", "unanswered"])
async def test_get_many_keeps_the_rows_that_have_arrived_before_a_failure(
    is_silent: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "ATTEMPT_S", 0.2)
    failure = asyncio.get_running_loop().create_future() if is_silent else Unavailable("no leader")
    first, third = ((command.pack_value(value), 1, 1) for value in ("first", "third"))
    responses = iter([[first, None], failure, [third]])

    async with server(lambda _: next(responses)) as address, neumann.connect(address) as db:
        rows = await db.get_many("t", ["a", "b", "c"])

    assert [row and row.value for row in rows] == ["first", None, "third"]


async def test_no_call_ignores_its_time() -> None:
    """Bug: a query waited 35 s for a silent server, and a snapshot 65 s, regardless of timeout_s."""
    never: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    async with server(lambda _: never) as address, neumann.connect(address, timeout_s=0.3) as db:
        calls = [db.get("t", "k"), db.query("SELECT 1"), db.snapshot(), db.restore_point("x"), db.tables()]
        calls.append(db.get_many("t", ["a", "b"]))
        puts = [db.put("t", "k", n) for n in range(3 * SESSION_SERIALS_MAX)]
        async with asyncio.timeout(5):
            results = await asyncio.gather(*calls, *puts, return_exceptions=True)
    assert {type(result) for result in results} <= {Unavailable, OutcomeUnknown}
