"""A closed loop of workers: ours through the public Python client, and etcd's from Go."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from functools import partial

import neumann
from bench.harness import load as generator
from bench.harness.compare import both_sides
from bench.harness.etcd import Etcd
from bench.harness.load import Load
from bench.harness.measured import Measured, rate_ratio, tell
from bench.harness.neumann import Neumann
from bench.harness.processes import Together, in_processes
from bench.harness.stage import Stage

Step = Callable[[neumann.Store], Awaitable[object]]
KEYS = 1000


def with_workers(stage: Stage, name: str, workers: int, kind: str, step: Step) -> Measured:
    """The workers share a client in a process of their own, and repeat `step`.

    etcd's share a connection, and run the load generator's workload `kind`."""
    generator.build()
    load = Load(kind, 1, workers, KEYS)
    rounds: list[dict[str, dict[str, float]]] = []
    with both_sides(stage, name) as sides:
        for number in range(1, stage.rounds + 1):
            rounds.append({})
            for which, side in sides.items():
                if isinstance(side, Neumann):
                    [rate] = in_processes(1, partial(_process, side.contact, workers, step, stage))
                else:
                    rate = side.drive(load, stage, number).rate
                rounds[-1][which] = {"done_per_s": rate}
            tell(name, number, stage.rounds, rounds[-1])
    return Measured(name, "against etcd, rate", tuple(rounds), rate_ratio("done_per_s"), Etcd.name)


def _process(addresses: str, workers: int, step: Step, stage: Stage, together: Together) -> float:
    return asyncio.run(_rate(addresses, workers, step, stage, together))


async def _rate(addresses: str, workers: int, step: Step, stage: Stage, together: Together) -> float:
    async def work() -> int:
        done = 0
        while time.perf_counter() < end_s:
            await step(db)
            done += end_s - stage.seconds <= time.perf_counter() < end_s
        return done

    async with neumann.connect(addresses, timeout_s=60) as db:
        together()
        end_s = time.perf_counter() + stage.warmup_s + stage.seconds
        return sum(await asyncio.gather(*(work() for _ in range(workers)))) / stage.seconds
