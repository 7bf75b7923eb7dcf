"""CPU time of the nodes at a steady 1,000 puts a second with 100 watchers of the table, over that without."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager

from bench.harness import load as generator
from bench.harness.load import Load
from bench.harness.measured import Measured, Round, growth, tell
from bench.harness.neumann import Neumann
from bench.harness.stage import OURS, Stage
from neumann.client.rpc.link import Link
from neumann.config import split_address

WATCHERS = 100
_TABLE = "bench"
_WAIT_S = 5.0
_PRIORITY_LOWEST = 19


def measure(stage: Stage) -> Measured:
    generator.build()
    load = Load("put", connections=8, outstanding=64, rate=1000)
    rounds: list[Round] = []
    with Neumann(stage, stage.root / "watchers") as side:
        side.fill(load)
        for number in range(1, stage.rounds + 1):
            before_s = side.cpu_seconds()
            alone = side.drive(load, stage, number)
            between_s = side.cpu_seconds()
            with _watching(side.address(side.leader())) as seen:
                watched = side.drive(load, stage, number)
            cpu_s = side.cpu_seconds() - between_s
            found = {
                "alone_p50_ms": alone.p50_ms,
                "watched_p50_ms": watched.p50_ms,
                "alone_cpu_s": between_s - before_s,
                "watched_cpu_s": cpu_s,
                "changes_a_watcher": sum(seen) / WATCHERS,
            }
            rounds.append({OURS: found})
            tell("watchers", number, stage.rounds, rounds[-1])
    return Measured(
        "watchers",
        "CPU time of the nodes with 100 watchers over that without; below 1.1 is the aim",
        tuple(rounds),
        growth("watched_cpu_s", "alone_cpu_s"),
    )


@contextmanager
def _watching(address: str) -> Iterator[list[int]]:
    """Let watchers follow the table while the block runs. Gives the numbers of changes that came."""
    loop, seen = asyncio.new_event_loop(), list[int]()

    async def watch() -> None:
        link = Link()
        await loop.create_connection(lambda: link, *split_address(address))
        _, since = await link.call("watch", (_TABLE, "", None, 0, ""))
        while True:
            changes, since = await link.call("watch", (_TABLE, "", since, _WAIT_S, ""))
            seen.append(len(changes))

    async def watch_all() -> None:
        await asyncio.gather(*(watch() for _ in range(WATCHERS)))

    watching = loop.create_task(watch_all())

    def run() -> None:  # in use, watchers are on other machines
        os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), _PRIORITY_LOWEST)
        with closing(loop):
            loop.run_until_complete(asyncio.wait((watching,)))

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield seen
    finally:
        loop.call_soon_threadsafe(watching.cancel)
        thread.join()
