"""A client that reads slowly gets all of its large responses, and the node buffers only a few of them."""

import asyncio
import gc
import weakref
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from neumann.config import split_address
from neumann.format import command, rpc
from neumann.format.find import make_query
from neumann.node.replica.responses import FutureSink
from neumann.server import flow_control
from neumann.storage.store.store import COLD
from tests.server.wire import Wire
from tests.support.nodes import cluster, config_of, leads, put, start, unhandled_errors
from tests.support.polling import until

pytestmark = pytest.mark.integration

VALUE = "x" * 1_000_000
COUNT = 90
BUFFERED_BYTES_MAX = 16_000_000
GET = ("get", ("t", "a", False))
READS = {
    "get": GET,
    "stale get": ("get", ("t", "a", True)),
    "scan": ("scan", ("t", "", "", "a", 1, False, False)),
    "find": ("find", (make_query("t", {}, order_by="n"), 1, False, None, 30)),
    "query": ("query", ("select zeroblob(1000000)", (), False, None)),
    "watch": ("watch", ("t", "a", 0, 60, "")),
}


@pytest.fixture
async def server(tmp_path):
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
    """Both ends of a connection whose client has sent many requests, and has read no response."""
    wire = Wire(*await asyncio.open_connection(*split_address(server.node.config.node.listen)))
    try:
        wire.send(*((rpc.REQUEST, call_id, *request) for call_id in range(COUNT)))
        connections = server.server.connections
        await until(lambda: any(one.is_full for one in connections), "the send buffer is full")
        yield wire, next(one for one in connections if one.is_full)
    finally:
        await wire.close()


async def check_responses(server, request):
    async with congested(server, request) as (wire, connection):
        pending = set(range(COUNT))
        while pending:
            assert connection._transport.get_write_buffer_size() < BUFFERED_BYTES_MAX
            _, call_id, error, result = await wire.response()
            assert error is None
            assert len(rpc.pack(result)) > len(VALUE)
            pending.remove(call_id)
        assert await wire.request("get", ("t", "absent", False)) == (None, None)


@pytest.mark.parametrize("read", READS)
async def test_large_responses_arrive(server, read):
    await check_responses(server, READS[read])


async def test_large_rows_arrive_from_the_disk(server):
    await server.node.snapshot()
    await until(lambda: server.node.replica.store.peek(command.row_key("t", "a")) is COLD, "it is on disk")
    await check_responses(server, GET)


async def test_a_row_from_the_disk_is_freed_without_the_garbage_collector(server):
    row = command.row_key("t", "a")
    await server.node.snapshot()
    await until(lambda: server.node.replica.store.peek(row) is COLD, "it is on disk")
    sink = FutureSink()
    result = weakref.ref(sink.future)
    gc.disable()
    try:
        server.node.submit_gets(sink, (0,), (row,), stale=True)
        del sink
        await server.node.get("t", "a")  # an I/O thread keeps its last work
        await until(lambda: result() is None, "the row is freed")
    finally:
        gc.enable()


async def test_large_rows_arrive_from_a_follower(tmp_path):
    async with cluster(tmp_path) as servers:
        follower = next(one for one in servers if not leads(one.node))
        await follower.node.write(put("a", VALUE))
        await check_responses(follower, GET)


async def test_postponed_stale_gets_need_no_quorum_round(server):
    await check_responses(server, READS["stale get"])
    assert sum(server.node.replica.metrics.stale_get_seconds.buckets) == COUNT


async def test_writes_continue_and_a_disconnect_leaves_nothing(server):
    replica = server.node.replica
    async with congested(server, GET) as (wire, connection):
        wire.send((rpc.REQUEST, COUNT, "write", (put("b"),)))
        await until(lambda: replica.store.get(command.row_key("t", "b")) is not None, "the row is written")
        assert replica.reader._waiting_bytes == 0
    await until(connection._flow._resubmitting[False].done, "its gets are dropped")


async def test_requests_wait_in_the_socket_while_the_backlog_is_large(server):
    total = COUNT + flow_control._BACKLOG_BYTES_MAX // flow_control._GET_BYTES * 3 // 2
    async with congested(server, GET) as (wire, connection):
        wire.send(*((rpc.REQUEST, call_id, "get", ("t", "b", False)) for call_id in range(COUNT, total)))
        await until(lambda: not connection._transport.is_reading(), "the node stops reading")
        pending = set(range(total))
        while pending:
            _, call_id, error, _ = await wire.response()
            assert error is None
            pending.remove(call_id)
