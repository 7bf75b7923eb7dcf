"""SQL queries run on any node, see the state at one log index, and end at their timeout or when cancelled.

`one_node` and `cluster` run real nodes in this process. `put(key, value)` writes to the table "t".
"""

import asyncio
import threading
from dataclasses import replace
from pathlib import Path

import pytest

import neumann
from neumann.client import Put, batch_of
from neumann.config import LimitsConfig
from neumann.errors import BackPressure, BadInput, TooLarge, Unavailable
from neumann.format import command
from neumann.node.node import Node
from neumann.node.reads import queries
from neumann.node.reads.queries import QUERIES_MAX
from neumann.storage.query.result import QueryResult
from neumann.storage.store.view import View
from tests.support.nodes import cluster, config_of, one_node, put
from tests.support.polling import until

pytestmark = pytest.mark.integration

ENDLESS_QUERY = "WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n) SELECT COUNT(*) FROM n"
STUCK_QUERY = "SELECT instr(hex(zeroblob(:size)), hex(zeroblob(:size / 2)) || 'x')"
"""One call of a function, whose time is quadratic in the size."""


def is_running(node: Node) -> bool:
    return bool(node._queries._running)


async def test_a_query_sees_what_was_acknowledged_on_every_node(tmp_path: Path) -> None:
    """A read is linearizable on followers too (Raft thesis 6.4, steps 4 and 5)."""
    async with cluster(tmp_path) as nodes:
        for number, member in enumerate(nodes):
            index, _ = await member.node.write(put(f"k{number}", {"n": number}))
            for other in nodes:
                result = await other.node.query("SELECT MAX(n), COUNT(*) FROM t")
                assert result.rows == [(number, number + 1)]
                assert result.index >= index

        # A stale query sees all three rows once they are applied.
        await until(
            lambda: all(member.node.applied_index == nodes[0].node.applied_index for member in nodes),
            "applied",
        )
        for member in nodes:
            assert (await member.node.query("SELECT COUNT(*) FROM t", stale=True)).rows == [(3,)]


async def test_a_query_sees_one_index(tmp_path: Path) -> None:
    """Each batch writes a row to both tables, so a query must count the same number in each."""
    async with one_node(config_of(tmp_path)) as node:

        async def write_pairs() -> None:
            for number in range(300):
                await node.write(
                    command.encode(batch_of([Put("a", f"{number}", {}), Put("b", f"{number}", {})]))
                )

        writing = asyncio.create_task(write_pairs())
        await until(lambda: node.applied_index > 20, "rows")
        counts_seen = set[int]()
        while not writing.done():
            sql = "SELECT (SELECT COUNT(*) FROM a), (SELECT COUNT(*) FROM b), (SELECT MAX(revision) FROM b)"
            result = await node.query(sql)
            rows_in_a, rows_in_b, newest_revision = result.rows[0]
            assert rows_in_a == rows_in_b
            assert newest_revision <= result.index
            counts_seen.add(int(rows_in_a))

        await writing
        assert len(counts_seen) > 1, "the queries ran concurrently with the writes"


async def test_a_query_times_out_and_does_not_block_the_event_loop(tmp_path: Path) -> None:
    config = config_of(tmp_path)
    config = replace(config, limits=LimitsConfig(query_timeout_s=1.0, query_rows_max=10))
    async with one_node(config) as node:
        # A write completes while the query runs.
        running_query = asyncio.create_task(node.query(ENDLESS_QUERY))
        await until(lambda: is_running(node), "the query runs")
        await node.write(put("k", {"n": 1}))
        assert not running_query.done()
        with pytest.raises(TooLarge, match="longer than 1 s; a narrower range of keys"):
            await running_query

        # A caller may lower the configured limits, but not raise them.
        with pytest.raises(TooLarge, match=r"longer than 0\.1 s"):
            await node.query(ENDLESS_QUERY, timeout_s=0.1)
        with pytest.raises(TooLarge, match="longer than 1 s"):
            await node.query(ENDLESS_QUERY, timeout_s=100.0)
        with pytest.raises(BadInput, match="1 to 10, which is limits"):
            await node.query("SELECT 1", rows_max=11)
        assert (await node.query("SELECT n FROM t")).rows == [(1,)]


async def test_short_reads_do_not_wait_for_stats_or_a_long_query(tmp_path, monkeypatch):
    counting = threading.Event()
    release = threading.Event()
    count = View.count

    def slow_count(view):
        counting.set()
        release.wait()
        return count(view)

    monkeypatch.setattr(View, "count", slow_count)
    async with one_node(config_of(tmp_path)) as node:
        await node.write(put("k", {"n": 1}))
        stats = asyncio.create_task(node.scans.stats())
        query = asyncio.create_task(node.query(ENDLESS_QUERY))
        try:
            await until(lambda: counting.is_set() and is_running(node), "both run")
            async with asyncio.timeout(15):  # half the time limit of the long query
                assert len((await node.scan("t")).rows) == 1
                assert await node.tables() == ["t"]
                assert (await node.query("SELECT n FROM t")).rows == [(1,)]
            assert not stats.done()
            assert not query.done()
        finally:
            release.set()
            query.cancel()
        assert (await stats)["total_entries"] == 1


async def test_a_query_waits_for_a_free_slot_within_its_time(tmp_path: Path) -> None:
    async with one_node(config_of(tmp_path)) as node:
        first, *others = (asyncio.create_task(node.query(ENDLESS_QUERY)) for _ in range(QUERIES_MAX))
        await until(lambda: len(node._queries._running) == QUERIES_MAX, "the queries run")

        with pytest.raises(BackPressure, match="other queries ran"):
            await node.query("SELECT 1", timeout_s=0.1)

        # Cancelling one query frees its slot.
        waiting = asyncio.create_task(node.query("SELECT 1"))
        first.cancel()
        async with asyncio.timeout(15):  # half the time limit of the first query, so that one was cancelled
            assert (await waiting).rows == [(1,)]
        for other in others:
            other.cancel()


async def test_a_node_that_stops_ends_its_query(tmp_path: Path) -> None:
    async with one_node(config_of(tmp_path)) as node:
        running_query = asyncio.create_task(node.query(ENDLESS_QUERY))
        await until(lambda: is_running(node), "the query runs")
        await asyncio.sleep(0.05)
    with pytest.raises(Unavailable, match="the node stops"):
        await running_query


async def test_a_statement_that_is_stuck_in_a_function_delays_nothing(tmp_path, monkeypatch):
    """Bug: its caller got no timeout, the next statement queued behind it, and the node could not stop."""
    monkeypatch.setattr(queries, "_OVERRUN_S", 0.05)

    # However fast this machine runs `instr`, the thread stays in the statement until the test has ended.
    may_end = threading.Event()
    run = queries.statement.run

    def run_and_stay(view, index, sql, *arguments, **options):
        try:
            return run(view, index, sql, *arguments, **options)
        finally:
            if sql == STUCK_QUERY:
                may_end.wait(60)

    monkeypatch.setattr(queries.statement, "run", run_and_stay)
    try:
        async with asyncio.timeout(30), one_node(config_of(tmp_path)) as node:
            await node.query("SELECT 1")  # It loads SQLite.
            with pytest.raises(TooLarge, match="longer than"):
                await node.query(STUCK_QUERY, {"size": 100_000}, timeout_s=0.2)
            assert (await node.query("SELECT 1")).rows == [(1,)]

            # Another one is still awaited when the node stops.
            occupied = len(node._queries._running)
            waiting = asyncio.create_task(node.query(STUCK_QUERY, {"size": 2}))
            await until(lambda: len(node._queries._running) > occupied, "the query runs")
        with pytest.raises(Unavailable):
            await asyncio.wait_for(waiting, 10)
    finally:
        may_end.set()

    await until(lambda: not is_running(node), "the threads end")


async def test_a_client_and_an_embedded_store_give_the_same_result(tmp_path: Path) -> None:
    sql = "SELECT name, tags, raw FROM cities WHERE population > :least"
    params = {"least": 100}
    value = {"name": "Ulm", "population": 120_451, "tags": [1], "raw": b"\xff"}
    async with neumann.open(str(tmp_path / "embedded")) as embedded:
        await embedded.put("cities", "ulm", value)
        expected = (["name", "tags", "raw"], [("Ulm", "[1]", b"\xff")])  # the columns and the rows
        result = await embedded.query(sql, params)
        assert (result.columns, result.rows) == expected

    async with one_node(config_of(tmp_path)) as node, neumann.connect(node.config.node.listen) as db:
        revision = await db.put("cities", "ulm", value)
        assert await db.query(sql, params) == QueryResult(*expected, revision)
        assert (await db.query("SELECT ?, ?", [1, None], stale=True)).rows == [(1, None)]
        with pytest.raises(TooLarge, match="more than 1 row;"):
            await db.query("SELECT 1 UNION SELECT 2", rows_max=1)
        with pytest.raises(BadInput, match="tables here: cities"):
            await db.query("SELECT COUNT(*) FROM ...")
