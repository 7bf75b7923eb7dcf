"""One run: a few seconds of contention on three nodes, while the leader changes again and again.

The real client's transactions, queue and counters run beside plain writes, under leader changes, partitions,
restarts, snapshot installs, resends and cancellation. Transactions use every method, `one_of`, nested ranges
and pinned views. During faults, half of the gets that skip the quorum round go to a random node, which may
lag or be cut off.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from random import Random

from neumann.config import Config
from neumann.errors import NeumannError
from neumann.format import command
from tests.campaigns.transactions.client import SimClient
from tests.campaigns.transactions.workload import Workload
from tests.sim import distance
from tests.sim.checkers.replicas import compare_rows
from tests.sim.checkers.violation import require
from tests.sim.keeping import form
from tests.sim.machine import Machine
from tests.sim.scenario import Report, _innermost
from tests.sim.settings import make_config
from tests.sim.world import World

FAULT_COUNT = 3
LIMIT_S = 20.0
NESTING_SEEDS = range(7, 2**63, 8)
"""These seeds read only nested ranges, which random reads seldom produce."""
GETTING_SEEDS = range(3, 2**63, 8)
"""These seeds read only single rows. A scan would validate the run, and so hide an outdated get."""
EVENTS = (
    *("committed", "read", "conflicts", "cancelled", "increments"),
    *("completed jobs", "failed jobs", "lost leases"),
    *("broken connection", "crash", "partition", "transfer", "installed"),
    *("find", "count", "one_of", "view.get", "view.scan", "view.find", "lost views", "stale gets"),
)
_SLOWNESSES = (3, 10, 20)
"""Slow disks fill the frames, and prolong the time in which a new leader has not applied the old entries."""


def configure(node_id: str, peers: dict[str, str], random: Random, _: bool) -> Config:
    """No archive and few snapshots, which cost time. Some nodes keep only a few frames of history."""
    config = make_config(node_id, peers, random, False)
    return replace(
        config,
        limits=replace(config.limits, watch_bytes_max=random.choice((2_000, 1_000_000))),
        wal=replace(config.wal, retain_entries=0, segment_bytes_max=8 * 1024),
        snapshot=replace(config.snapshot, interval_entries=400),
    )


def run(seed: int, *, keep_trace: bool = False) -> Report:
    script = partial(_script, nests_ranges=seed in NESTING_SEEDS, only_gets=seed in GETTING_SEEDS)
    return run_script("transactions", script, EVENTS, seed, keep_trace)


def run_script(
    name: str, script: Callable[[World], Coroutine], events: Sequence[str], seed: int, keep_trace: bool
) -> Report:
    """Run one seed. Raises the error that broke the run, with the command that repeats it as a note."""
    world = World(f"{name}/{seed}", keep_trace=keep_trace, configure=configure)
    began_s = world.loop.time()
    with world, distance.scaled_down(world.random("distance")):
        try:
            world.loop.run(script(world), 5 * LIMIT_S)
        except Exception as caught:
            error = _innermost(caught)
            options = f"--only {name} --seeds {seed} --trace"
            error.add_note(f"repeat it with: scripts/campaign sim-transactions {options}")
            raise error from None
        finally:
            if keep_trace:
                print("\n".join(world.trace.lines))
    counts = {event: world.counts[event] for event in events}
    counts["leader changes"] = len(world.election.leaders) - 1
    virtual_s, operations = round(world.loop.time() - began_s, 6), world.counts["operations"]
    return Report(seed, (), world.trace.digest(), world.loop.steps, virtual_s, operations, counts)


async def _script(world: World, nests_ranges: bool, only_gets: bool) -> None:
    await form(world)
    workload, random = Workload(world, nests_ranges, only_gets), world.random("faults")
    queueing = workload.queueing
    plain = (*[workload.write] * 4, *[workload.increment] * 2, queueing.put)
    async with asyncio.TaskGroup() as group:
        clients = [
            group.create_task(workload.run(SimClient(world, f"c{number}"), choices, lambda: world.is_calm))
            for number, choices in enumerate([*[(workload.transact,)] * 5, plain, plain])
        ]

        def is_drained() -> bool:
            return all(task.done() for task in clients) and queueing.is_drained()

        for name in ("w0", "w1"):
            group.create_task(workload.run(SimClient(world, name), (queueing.work,), is_drained))
        for _ in range(FAULT_COUNT):
            for machine in world.machines:
                machine.pace.slowness = random.choice(_SLOWNESSES)
            await asyncio.sleep(random.uniform(0.15, 0.35))
            await change_leader(world, random)
        if random.random() < 0.5:
            await _install_snapshot(world, random)
        world.calm()
        for machine in world.machines:
            machine.pace.slowness = 1
        await world.until(
            lambda: all(task.done() for task in clients), LIMIT_S, "the end of every transaction"
        )
    await world.until(world.is_converged, LIMIT_S, "all replicas equal")
    await _contend_without_faults(world, workload)
    await world.until(world.is_converged, LIMIT_S, "all replicas equal")
    workload.check()
    for machine in world.machines:
        compare_rows(machine.name, world.replica(machine).store.view(), world.committed.model)


async def _contend_without_faults(world: World, workload: Workload) -> None:
    """Concurrent transactions of one client all succeed, and leave no view or turn behind."""
    db = SimClient(world, "calm", LIMIT_S)
    views = [machine.running[1].views for machine in world.machines]
    abandoned = sum(map(len, views))
    first = len(workload.calls)
    await asyncio.gather(*(workload.transact(db) for _ in range(6)))
    for call in workload.calls[first:]:
        require(call.outcome in ("committed", "read"), f"{call.name} did not finish without faults")
    require(sum(map(len, views)) <= abandoned, "a view was not released")
    require(not db.transport.context.row_turns.queues, "a turn was not released")
    await workload.run(db, (workload.queueing.work,), workload.queueing.is_drained)


async def _install_snapshot(world: World, random: Random) -> None:
    """The leader, with its views and indexes, falls behind the others' logs. Then it leads again."""
    await world.until(world.leader, LIMIT_S, "a leader")
    machine = world.leading()
    others = [other for other in world.machines if other is not machine]
    for each in world.machines:
        each.pace.slowness = 1
    world.fault("partition", machine.name)
    world.network.isolate(machine.name, [other.name for other in others])
    await world.until(lambda: world.leader() and world.leading() is not machine, LIMIT_S, "a new leader")
    process, node = world.leading().running
    for _ in range(2):
        filler = command.put("filler", "row", command.pack_value(random.randbytes(9000)), None)
        with suppress(NeumannError):  # The leader may change again.
            await process.call(node.write(command.encode(filler)))
            await process.call(node.snapshot())
    index = world.committed.last.index
    world.network.heal()
    await world.until(
        lambda: machine.running[1].applied_index >= index and world.leader(), LIMIT_S, "an install"
    )
    await _transfer(world, world.leading(), machine)
    await asyncio.sleep(0.2)


async def change_leader(world: World, random: Random) -> None:
    await world.until(world.leader, LIMIT_S, "a leader")
    machine, raft = world.leading(), world.leader().raft
    others = [other for other in world.machines if other is not machine]
    for _ in range(100):  # strike while the followers have a write that is not committed
        if all(world.replica(other).raft.last.index > raft.commit_index for other in others):
            break
        await asyncio.sleep(0.001)
    term = raft.term

    async def replaced() -> None:
        await world.until(lambda: (new := world.leader()) and new.raft.term > term, LIMIT_S, "a new leader")

    match random.choice(("crash", "crash", "partition", "transfer")):
        case "crash":
            world.crash(machine, loses_power=random.random() < 0.5)
            await replaced()
            await world.start(machine)
        case "partition":
            world.fault("partition", machine.name)
            world.network.isolate(machine.name, [other.name for other in others])
            await replaced()
            world.network.heal()
        case "transfer":
            await _transfer(world, machine, random.choice(others))


async def _transfer(world: World, machine: Machine, successor: Machine) -> None:
    world.fault("transfer", machine.name, successor.name)
    process, node = machine.running
    with suppress(NeumannError):  # the successor may lag
        await process.call(node.leader_transfer(successor.name, 1.0))
