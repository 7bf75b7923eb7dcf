"""Holders a second of one lock, and log entries per holder, with 1, 10 and 200 contenders."""

from __future__ import annotations

import asyncio
import base64
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple

import aiohttp

import neumann
from bench.harness.compare import both_sides
from bench.harness.etcd import Etcd
from bench.harness.load import LoadFailed
from bench.harness.measured import Measured, rate_ratio, tell
from bench.harness.neumann import Neumann
from bench.harness.side import Side
from bench.harness.stage import Stage

_CONTENDERS = (1, 10, 200)
_NAME = "bench"
_TURNS_MIN = 3
"""With fewer, many contenders would only enqueue together and drain the queue."""
_TTL_S = 600
"""Long enough that nothing is renewed during a round."""


class Contender(NamedTuple):
    """One client: how it takes the lock, and how it reads the index of the log."""

    lock: Callable[[], AbstractAsyncContextManager[object]]
    log_index: Callable[[], Awaitable[int]]


def measure(stage: Stage) -> Measured:
    """Each contender has its own client, and takes and releases the lock in a loop. All run in one event
    loop. A contender's first turn does not count, because it also opens a session and a connection.

    neumann's queue runs in the Python client. etcd's runs in its server, behind the JSON gateway, which is
    slower than gRPC. An etcd contender keeps one lease for the whole round.

    An etcd waiter watches from a revision that has passed, and the server catches such watches up every
    100 ms (`syncWatchersLoop`). So a contender that has to wait gets about ten turns a second at most.
    """
    rounds: list[dict[str, dict[str, float]]] = []
    with both_sides(stage, "lock") as sides:
        for number in range(1, stage.rounds + 1):
            rounds.append({which: {} for which in sides})
            for count in _CONTENDERS:
                for which, side in sides.items():
                    figures = asyncio.run(contend(side, count, stage.seconds))
                    rounds[-1][which] |= {f"of_{count}_{name}": value for name, value in figures.items()}
            tell("lock", number, stage.rounds, rounds[-1])
    meaning = "against etcd, holders a second with 10 contenders"
    return Measured("lock", meaning, tuple(rounds), rate_ratio("of_10_holders_per_s"), Etcd.name)


async def contend(side: Side, count: int, seconds: float) -> dict[str, float]:
    is_held = False
    taken_s: list[float] = []

    async def take_turn(contender: Contender) -> None:
        nonlocal is_held
        async with contender.lock():
            if is_held:
                raise LoadFailed(f"{side.name} gave the lock to two holders")
            is_held = True
            taken_s.append(time.perf_counter())
            await asyncio.sleep(0)
            is_held = False

    async def take_turns(contender: Contender) -> int:
        turns = 0
        while turns < _TURNS_MIN or time.perf_counter() < start_s + seconds:
            await take_turn(contender)
            turns += 1
        return turns

    assert isinstance(side, Neumann | Etcd)
    if isinstance(side, Neumann):
        connect = partial(_ours, side.address(side.leader()))
    else:
        connect = partial(_etcds, _leader_url(side))
    async with AsyncExitStack() as stack:
        contenders = [await stack.enter_async_context(connect()) for _ in range(count)]
        await asyncio.gather(*map(take_turn, contenders))
        first_index, cpu_s, start_s = await contenders[0].log_index(), side.cpu_seconds(), time.perf_counter()
        holders = sum(await asyncio.gather(*map(take_turns, contenders)))
        return {
            "holders_per_s": holders / (time.perf_counter() - start_s),
            "median_handover_ms": 1000 * statistics.median(b - a for a, b in pairwise(taken_s[count:])),
            "server_cpu_ms_per_holder": (side.cpu_seconds() - cpu_s) * 1000 / holders,
            "entries_per_holder": (await contenders[0].log_index() - first_index) / holders,
        }


@asynccontextmanager
async def _ours(addresses: str) -> AsyncIterator[Contender]:
    async with neumann.connect(addresses, timeout_s=60) as db:
        yield Contender(partial(db.lock, _NAME, ttl=_TTL_S), db.index)


def _leader_url(side: Etcd) -> str:
    return f"http://127.0.0.1:{side.client_ports[side.leader_number()]}"


@asynccontextmanager
async def _etcds(url: str) -> AsyncIterator[Contender]:
    async def post(path: str, **body: object) -> Any:
        async with session.post(f"/v3/{path}", json=body) as response:
            if response.status != 200:
                raise LoadFailed(f"POST {path}: {response.status} {await response.text():.200}")
            return await response.json()

    @asynccontextmanager
    async def lock() -> AsyncIterator[None]:
        held = await post("lock/lock", name=base64.b64encode(_NAME.encode()).decode(), lease=lease)
        yield
        await post("lock/unlock", key=held["key"])

    async def index() -> int:
        return int((await post("maintenance/status"))["raftIndex"])

    async with aiohttp.ClientSession(url) as session:
        lease = (await post("lease/grant", TTL=_TTL_S))["ID"]
        yield Contender(lock, index)
