"""An RPC client that reads slowly gets all of its large responses, and the node buffers only a few.

Most tests send many reads of a 1 MB row without reading the responses, until the node's send buffer is full.
The node then postpones the remaining reads, and serves them as the client catches up.
"""

import asyncio
import gc
import weakref
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from neumann.config import split_address
from neumann.format import command, rpc
from neumann.format.command import row_key
from neumann.format.find import make_query
from neumann.format.job_rows import DUE
from neumann.format.tuple_keys import key
from neumann.node.replica.responses import FutureSink
from neumann.server import flow_control
from neumann.storage.store.store import COLD
from tests.server.wire import Wire
from tests.support.nodes import cluster, config_of, leads, put, start, unhandled_errors
from tests.support.polling import until

pytestmark = pytest.mark.integration

VALUE = "x" * 1_000_000
REQUEST_COUNT = 90  # Their responses together are far more than the node may buffer.
BUFFERED_BYTES_MAX = 16_000_000

# Each is a (method, params) whose response has about 1 MB. The last parameter of "get" is `stale`.
GET = ("get", ("t", "a", False))
READS = {
    "get": GET,
    "stale get": ("get", ("t", "a", True)),
    "get_many": ("get_many", ([row_key("t", "a")], False)),
    "scan": ("scan", ("t", "", "", "a", 1, False, False)),
    "find": ("find", (make_query("t", {}, order_by="n"), 1, False, None, 30)),
    "query": ("query", ("select zeroblob(1000000)", (), False, None)),
    "watch": ("watch", ("t", "a", 0, 60, "")),
}


@pytest.fixture
async def server(tmp_path):
    """A single node without a cache, whose row "a" has 1 MB. No error may reach the event loop."""
    config = config_of(tmp_path)
    running = await start(replace(config, store=replace(config.store, cache_bytes_max=0)))
    try:
        await until(lambda: leads(running.node), "it leads")
        await running.node.write(put("a", VALUE))
        with unhandled_errors() as unhandled:
            yield running
        assert not unhandled
    finally:
        await running.stop()


@asynccontextmanager
async def congested(server, request):
    """Send many requests and read nothing. Yield the client's and the server's end of the connection."""
    wire = Wire(*await asyncio.open_connection(*split_address(server.node.config.node.listen)))
    try:
        wire.send(*((rpc.REQUEST, call_id, *request) for call_id in range(REQUEST_COUNT)))
        connections = server.server.connections
        await until(lambda: any(connection.is_full for connection in connections), "the send buffer is full")
        yield wire, next(connection for connection in connections if connection.is_full)
    finally:
        await wire.close()


async def assert_all_responses_arrive(server, request):
    """Congest a connection, and assert that every response arrives while the send buffer stays bounded."""
    async with congested(server, request) as (wire, connection):
        pending = set(range(REQUEST_COUNT))
        while pending:
            assert connection._transport.get_write_buffer_size() < BUFFERED_BYTES_MAX
            _, call_id, error, result = await wire.response()
            assert error is None
            assert len(rpc.pack(result)) > len(VALUE)
            pending.remove(call_id)

        # The connection still works.
        assert await wire.request("get", ("t", "absent", False)) == (None, None)


@pytest.mark.parametrize("read", READS)
async def test_large_responses_arrive(server, read):
    await assert_all_responses_arrive(server, READS[read])


@pytest.mark.parametrize("count", [(), (2,)], ids=["one row", "several rows"])
async def test_an_offer_arrives_after_the_buffer_has_drained(server, count):
    job = {"value": 1, "attempts": 0, "error": ""}
    await server.node.write(command.encode(command.put(DUE, key("q", 1, "id"), command.pack_value(job))))

    async with congested(server, GET) as (wire, _):
        wire.send((rpc.REQUEST, REQUEST_COUNT, "offer", ("q", 7, 0, *count, 10**9)))
        await until(lambda: server.node.offers._dispatchers, "the node has begun the offer")
        call_id = None
        while call_id != REQUEST_COUNT:
            _, call_id, error, result = await wire.response()

    assert error is None
    assert key("q", 1, "id") in repr(result)


async def test_large_rows_arrive_from_the_disk(server):
    await server.node.snapshot()
    await until(lambda: server.node.replica.store.peek(command.row_key("t", "a")) is COLD, "it is on disk")

    await assert_all_responses_arrive(server, GET)


async def test_a_row_from_the_disk_is_freed_without_the_garbage_collector(server):
    row = command.row_key("t", "a")
    await server.node.snapshot()
    await until(lambda: server.node.replica.store.peek(row) is COLD, "it is on disk")

    sink = FutureSink()
    weak_result = weakref.ref(sink.future)

    gc.disable()
    try:
        server.node.submit_gets(sink, (0,), (row,), stale=True)
        del sink
        await server.node.get("t", "a")  # An I/O thread refers to its last job, so give it another.
        await until(lambda: weak_result() is None, "the row is freed")
    finally:
        gc.enable()


async def test_large_rows_arrive_from_a_follower(tmp_path):
    async with cluster(tmp_path) as servers:
        follower = next(member for member in servers if not leads(member.node))
        await follower.node.write(put("a", VALUE))
        await assert_all_responses_arrive(follower, GET)


async def test_postponed_stale_gets_need_no_quorum_round(server):
    await assert_all_responses_arrive(server, READS["stale get"])
    assert sum(server.node.replica.metrics.stale_get_seconds.buckets) == REQUEST_COUNT


async def test_writes_continue_and_a_disconnect_leaves_nothing(server):
    replica = server.node.replica
    async with congested(server, GET) as (wire, connection):
        wire.send((rpc.REQUEST, REQUEST_COUNT, "write", (put("b"),)))
        await until(lambda: replica.store.get(command.row_key("t", "b")) is not None, "the row is written")
        assert replica.reader._waiting_bytes == 0

    # After the disconnect, the task that resubmits the postponed linearizable gets ends.
    await until(connection._flow._resubmitting[False].done, "its gets are dropped")


async def test_requests_wait_in_the_socket_while_the_backlog_is_large(server):
    # The postponed gets need one and a half times the memory that the backlog may take.
    total = REQUEST_COUNT + flow_control._BACKLOG_BYTES_MAX // flow_control._GET_BYTES * 3 // 2
    async with congested(server, GET) as (wire, connection):
        wire.send(
            *((rpc.REQUEST, call_id, "get", ("t", "b", False)) for call_id in range(REQUEST_COUNT, total))
        )
        await until(lambda: not connection._transport.is_reading(), "the node stops reading")

        # Once the client reads, every request is answered.
        pending = set(range(total))
        while pending:
            _, call_id, error, _ = await wire.response()
            assert error is None
            pending.remove(call_id)
