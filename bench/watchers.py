"""The time of a put beside 800 idle watchers of other rows in its table, over that beside none."""

from __future__ import annotations

import asyncio
import statistics
import time

import neumann
from bench.harness.measured import Measured, Round, tell
from bench.harness.stage import OURS, Stage

_WATCHERS = 800
_TABLE = "inbox"
_PUTS = 2000
_MEANINGS = {
    "p50_ms_ratio": "the median time of a put beside 800 idle watchers as beside none",
    "cpu_ms_ratio": "its median CPU time",
}


def measure(stage: Stage) -> Measured:
    return Measured.of_ratios("watchers", _MEANINGS, asyncio.run(_rounds(stage)), "")


async def _rounds(stage: Stage) -> list[Round]:
    """Two in-process stores take turns with each put, because the disk's latency changes within seconds."""
    rounds: list[Round] = []
    async with (
        neumann.open(stage.root / "watchers-none") as alone,
        neumann.open(stage.root / "watchers-idle") as watched,
        asyncio.TaskGroup() as group,
    ):
        watchers = [group.create_task(_watch(watched, f"user{number}/")) for number in range(_WATCHERS)]
        await asyncio.sleep(stage.warmup_s)
        for number in range(1, stage.rounds + 1):
            pairs = [(await _put(alone), await _put(watched)) for _ in range(_PUTS)]
            figures = {}
            for name in ("p50_ms", "cpu_ms"):
                figures[f"alone_{name}"] = statistics.median(times[name] for times, _ in pairs)
                figures[f"watched_{name}"] = statistics.median(times[name] for _, times in pairs)
                figures[f"{name}_ratio"] = figures[f"watched_{name}"] / figures[f"alone_{name}"]
            rounds.append({OURS: figures})
            tell("watchers", number, stage.rounds, rounds[-1])
        for watcher in watchers:
            watcher.cancel()
    return rounds


async def _watch(db: neumann.Store, prefix: str) -> None:
    async for change in db.watch(_TABLE, prefix=prefix):
        raise AssertionError(f"the watcher of {prefix} is not idle: it received {change}")


async def _put(db: neumann.Store) -> dict[str, float]:
    begun_s, begun_cpu_s = time.perf_counter(), time.process_time()
    await db.put(_TABLE, "unwatched/1", "x" * 100)
    await asyncio.sleep(0)  # The node looks for watchers in the next iteration of the event loop.
    return {
        "p50_ms": (time.perf_counter() - begun_s) * 1000,
        "cpu_ms": (time.process_time() - begun_cpu_s) * 1000,
    }
