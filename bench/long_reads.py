"""The slowest scan or query of a small table while `stats` or a query reads 1,000,000 rows."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable

from bench.harness.measured import Measured, Round
from bench.harness.single import Single, single
from bench.harness.stage import OURS, Stage

_ROWS, _ROWS_QUICK = 1_000_000, 200_000
_LONG_READS = ("stats", "query")
_PAUSE_S = 0.02


def measure(stage: Stage) -> Measured:
    figures = asyncio.run(_run(stage, _ROWS_QUICK if stage.quick else _ROWS))
    meaning = "the slowest short read over the long read beside it; near 1 if it has to wait"
    return Measured("long_reads", meaning, ({OURS: figures},), _worst_share)


def _worst_share(one: Round) -> float:
    return max(one[OURS][f"slowest_during_{name}_ms"] / one[OURS][f"{name}_ms"] for name in _LONG_READS)


async def _run(stage: Stage, rows: int) -> dict[str, float]:
    async with single(stage.root / "long_reads") as node:
        await node.fill("large", range(rows))
        await node.fill("small", range(10))
        await node.db.snapshot()
        await node.settle()
        await _short_reads_ms(node)  # the first query imports SQLite
        stats = asyncio.to_thread(node.member.must_request, "GET", "/admin/stats")
        figures = await _during(node, "stats", stats)
        return figures | await _during(node, "query", node.db.query("SELECT key FROM large WHERE n = 5"))


async def _during(node: Single, name: str, long_read: Awaitable[object]) -> dict[str, float]:
    running, slowest_ms = asyncio.ensure_future(_timed_ms(long_read)), 0.0
    while not running.done():
        await asyncio.sleep(_PAUSE_S)
        slowest_ms = max(slowest_ms, await _short_reads_ms(node))
    return {f"{name}_ms": running.result(), f"slowest_during_{name}_ms": slowest_ms}


async def _short_reads_ms(node: Single) -> float:
    scan = asyncio.to_thread(node.member.must_request, "GET", "/kv/small?limit=1")
    return max(await _timed_ms(scan), await _timed_ms(node.db.query("SELECT COUNT(*) FROM small")))


async def _timed_ms(work: Awaitable[object]) -> float:
    start_s = time.perf_counter()
    await work
    return (time.perf_counter() - start_s) * 1000
