"""One seed of the lock simulation: unreliable contenders under leader changes, and then waiters in order.

locking.py has the contenders and their faults, and checks that holders exclude each other. There are more
contenders than the leader has slots for watchers. After the faults, this checks what the line of waiters
promises: order, two log entries for each holder, a short delay behind a frozen waiter, and a turn for each.
"""

import asyncio
from dataclasses import replace
from random import Random

from neumann.config import Config
from neumann.node.reads.lock_line import ABSENT_S
from tests.campaigns.transactions import locking, scenario
from tests.campaigns.transactions.client import SimClient
from tests.campaigns.transactions.scenario import FAULT_COUNT, LIMIT_S, change_leader, run_script
from tests.client.intercepting import intercept
from tests.sim.checkers.violation import require
from tests.sim.keeping import form
from tests.sim.scenario import Report
from tests.sim.world import World

EVENTS = (*locking.EVENTS, "broken connection", "crash", "partition", "transfer")
"""The events that a report counts. test_locks.py requires that each occurs."""
_WATCHERS_MAX = 4
_CONTENDERS = _WATCHERS_MAX + 2
_ARRIVAL_S = 0.2
"""The time between two waiters, in which the first has connected and has got its place."""
_HANDOVER_S = 0.15
"""How long a holder may take without faults, including the start of its session."""
_LONG_S = 600.0
"""A lease that needs no renewal."""


def run(seed: int, *, keep_trace: bool = False) -> Report:
    return run_script("locks", _script, EVENTS, seed, keep_trace, _configure)


def _configure(node_id: str, peers: dict[str, str], random: Random, is_archiving: bool) -> Config:
    config = scenario.configure(node_id, peers, random, is_archiving)
    return replace(config, limits=replace(config.limits, watchers_max=_WATCHERS_MAX))


async def _script(world: World) -> None:
    await form(world)
    await _contend_under_faults(world)
    await world.until(world.is_converged, LIMIT_S, "all replicas equal")

    # Once the abandoned leases, long polls and turns have ended, the faults have left no waiter and no row.
    await asyncio.sleep(10.0)
    for machine in world.machines:
        _, node = machine.running
        require(not node.lock_turns._lines, f"{machine.name} keeps a waiter that has gone")
    require(await SimClient(world, "reader").get("locks", locking.NAME) is None, "the lock was left held")

    await _wait_in_order(world)
    await _wait_above_the_limit(world)


async def _contend_under_faults(world: World) -> None:
    random = world.random("faults")
    contenders = locking.Locking(world.random("contenders"), world.counts)
    async with asyncio.TaskGroup() as group:
        for number in range(_CONTENDERS):
            group.create_task(contenders.run(SimClient(world, f"c{number}"), lambda: world.is_calm))

        for _ in range(FAULT_COUNT):
            for machine in world.machines:
                machine.pace.slowness = random.choice((1, 3, 10))
            await asyncio.sleep(random.uniform(1.0, 3.0))
            await change_leader(world, random)

        world.calm()
        for machine in world.machines:
            machine.pace.slowness = 1
    require(not contenders.violations, "; ".join(contenders.violations))


async def _wait_in_order(world: World) -> None:
    """Require that waiters are served in order and with two entries each, although one of them is frozen."""
    name = "in order"
    clients = [SimClient(world, f"w{number}") for number in range(_WATCHERS_MAX)]
    frozen = world.random("frozen").choice(clients)
    intercept(frozen, "commit", lambda *_: asyncio.Event().wait())

    served: list[SimClient] = []
    waiting = {}
    async with SimClient(world, "first").lock(name, ttl=_LONG_S):
        for db in clients:
            waiting[db] = asyncio.create_task(_hold(db, name, served))
            await asyncio.sleep(_ARRIVAL_S)
        await asyncio.sleep(2.0)  # Each waiter renews its long poll.

    clients.remove(frozen)
    limit_s = ABSENT_S + _HANDOVER_S * len(clients)
    _, late = await asyncio.wait([waiting[db] for db in clients], timeout=limit_s)
    require(not late, f"{len(late)} waiters were not served within {limit_s:g} s")
    require(served == clients, f"the waiters were served out of order: {[db.name for db in served]}")

    entries = sum(name.encode() in command for command in world.committed.model.commands.values())
    holders = 1 + len(clients)
    require(entries == 2 * holders, f"{holders} holders took {entries} log entries")


async def _wait_above_the_limit(world: World) -> None:
    """Require that all waiters are served, although most get no slot of a watcher."""
    name = "crowded"
    db = SimClient(world, "crowd")
    served: list[SimClient] = []
    async with db.lock(name, ttl=_LONG_S):
        waiting = [asyncio.create_task(_hold(db, name, served)) for _ in range(3 * _WATCHERS_MAX)]
        await asyncio.sleep(1.0)

    await world.until(lambda: len(served) == len(waiting), LIMIT_S, "a turn for each waiter")
    await asyncio.gather(*waiting)


async def _hold(db: SimClient, name: str, served: list[SimClient]) -> None:
    async with db.lock(name, ttl=_LONG_S):
        served.append(db)
