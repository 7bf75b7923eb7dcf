"""The loads of the benchmark `lock`, whose docstring describes their figures.

`python -m bench.harness.lock_loads LOAD ADDRESS ...` runs one against neumann's leader, and prints its
figures as JSON. It needs a process of its own, because the client may be that of an earlier release.
"""

import asyncio
import json
import statistics
import sys
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple
from unittest.mock import patch

import neumann
from bench.harness.load import LoadFailed
from neumann.client.rpc.link import Link
from neumann.errors import NeumannError
from tests.support.process import cpu_seconds

NAME = "bench"
TTL_S = 600
"""Long enough that nothing is renewed during a round."""
_TURNS_MIN = 3
"""Per contender. With fewer turns, many contenders would only enqueue together and drain the queue."""
_CROWD_CLIENTS = 20
_CROWD_WAITERS = 2000
_CROWD_ARRIVAL_S = 5.0
_CROWD_LIMIT_S = 20.0
_ARRIVAL_S = 0.5
"""The time in which a connected client has certainly begun to wait."""
_WAITER_SOURCE = """
import sys, neumann.sync
with neumann.sync.connect(sys.argv[1]) as db:
    print(db.index(), flush=True)
    db.lock(sys.argv[2]).__enter__()
"""


class Contender(NamedTuple):
    """One client: how it takes the lock, and how it reads the index of the log."""

    lock: Callable[[], AbstractAsyncContextManager[object]]
    log_index: Callable[[], Awaitable[int]]


async def contend(
    connect: Callable[[], AbstractAsyncContextManager[Contender]],
    count: int,
    seconds: float,
    server_cpu_s: Callable[[], float],
) -> dict[str, float]:
    """Let `count` contenders compete for the lock for that many seconds, and return the figures.

    Raises LoadFailed if two of them ever hold it together.
    """
    is_held = False
    taken_s: list[float] = []  # the time at which each turn began
    requests = 0  # those of neumann's clients
    call = Link.call

    def count_and_call(link: Link, method: str, params: Sequence[object]) -> asyncio.Future[Any]:
        nonlocal requests
        requests += 1
        return call(link, method, params)

    async def take_turn(contender: Contender) -> None:
        nonlocal is_held
        async with contender.lock():
            if is_held:
                raise LoadFailed("the lock had two holders")
            is_held = True
            taken_s.append(time.perf_counter())
            await asyncio.sleep(0)  # A second holder would get to run here.
            is_held = False

    async def take_turns(contender: Contender) -> int:
        turns = 0
        while turns < _TURNS_MIN or time.perf_counter() < start_s + seconds:
            await take_turn(contender)
            turns += 1
        return turns

    async with AsyncExitStack() as stack:
        contenders = [await stack.enter_async_context(connect()) for _ in range(count)]
        # The first turn of each contender does not count, because it also opens a session and a connection.
        await asyncio.gather(*map(take_turn, contenders))

        first_index = await contenders[0].log_index()
        cpu_before_s = server_cpu_s()
        with patch.object(Link, "call", count_and_call):
            start_s = time.perf_counter()
            holders = sum(await asyncio.gather(*map(take_turns, contenders)))
            elapsed_s = time.perf_counter() - start_s

        figures = {
            "holders_per_s": holders / elapsed_s,
            "median_handover_ms": 1000
            * statistics.median(later - earlier for earlier, later in pairwise(taken_s[count:])),
            "server_cpu_ms_per_holder": (server_cpu_s() - cpu_before_s) * 1000 / holders,
            "entries_per_holder": (await contenders[0].log_index() - first_index) / holders,
        }
    return figures | ({"requests_per_holder": requests / holders} if requests else {})


@asynccontextmanager
async def neumann_contender(address: str) -> AsyncIterator[Contender]:
    async with neumann.connect(address, timeout_s=60) as db:
        yield Contender(partial(db.lock, NAME, ttl=TTL_S), db.index)


async def serve_a_crowd(address: str) -> dict[str, float]:
    """Release a lock for which more waiters wait than a node has watchers, and count those that get it."""
    name = uuid.uuid4().hex
    served_s: list[float] = []

    async def wait(db: neumann.Store) -> None:
        with suppress(NeumannError):  # This waiter counts as not served.
            async with db.lock(name):
                served_s.append(time.perf_counter())

    async with AsyncExitStack() as stack:
        connect = partial(neumann.connect, address, timeout_s=60)
        holder, *clients = [await stack.enter_async_context(connect()) for _ in range(1 + _CROWD_CLIENTS)]
        async with holder.lock(name, ttl=TTL_S):
            waiters = [asyncio.create_task(wait(db)) for db in clients * (_CROWD_WAITERS // _CROWD_CLIENTS)]
            await asyncio.sleep(_CROWD_ARRIVAL_S)

        released_s = time.perf_counter()
        await asyncio.wait(waiters, timeout=_CROWD_LIMIT_S)
        figures = {"crowd_served": len(served_s), "crowd_s": time.perf_counter() - released_s}

        await asyncio.gather(*(db.close() for db in clients))  # This ends the remaining waiters.
        await asyncio.wait(waiters)
    return figures


async def wait_behind_a_killed_waiter(address: str) -> dict[str, float]:
    """Kill the process of the first waiter, release the lock, and measure when the second one has it."""
    name = uuid.uuid4().hex

    async def wait(db: neumann.Store) -> float:
        async with db.lock(name):
            return time.perf_counter()

    async with neumann.connect(address) as holder, neumann.connect(address) as second:
        async with holder.lock(name, ttl=TTL_S):
            first = await asyncio.create_subprocess_exec(
                sys.executable, "-P", "-c", _WAITER_SOURCE, address, name, stdout=asyncio.subprocess.PIPE
            )
            try:
                assert first.stdout is not None
                if not await first.stdout.readline():
                    raise LoadFailed("the first waiter did not connect")
                await asyncio.sleep(_ARRIVAL_S)
                waiting = asyncio.create_task(wait(second))
                await asyncio.sleep(_ARRIVAL_S)
            finally:
                with suppress(ProcessLookupError):
                    first.kill()
                await first.wait()
            released_s = time.perf_counter()

        return {"behind_killed_waiter_s": await waiting - released_s}


async def _run(arguments: Sequence[str]) -> dict[str, float]:
    match arguments:
        case "contend", address, count, seconds, *node_pids:

            def server_cpu_s() -> float:
                return sum(cpu_seconds(int(pid)) for pid in node_pids)

            connect = partial(neumann_contender, address)
            return await contend(connect, int(count), float(seconds), server_cpu_s)
        case "crowd", address:
            return await serve_a_crowd(address)
        case "killed", address:
            return await wait_behind_a_killed_waiter(address)
    raise LoadFailed(f"no such load: {arguments}")


if __name__ == "__main__":
    print(json.dumps(asyncio.run(_run(sys.argv[1:]))))
