"""One seed of the transaction simulation: seconds of contention on three nodes whose leader keeps changing.

The real client's transactions, queue and counters (workload.py) run beside plain writes, under leader
changes, partitions, restarts, snapshot installs, resends and cancellation. At the end, checker.py verifies
that the results are strictly serializable.

Transactions use every method, `one_of`, nested ranges, and *pinned views*, which are fixed states that a node
keeps for a transaction's reads. During faults, half of the gets that skip the quorum round go to a random
node, which may lag or be cut off.
"""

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
"""The number of leader changes that a run forces."""
LIMIT_S = 20.0
"""How long a run waits for any one condition, in virtual time."""
NESTING_SEEDS = range(7, 2**63, 8)
"""These seeds read only nested ranges, which random reads seldom produce."""
GETTING_SEEDS = range(3, 2**63, 8)
"""These seeds read only single rows. A scan would validate the run, and so hide an outdated get."""
EVENTS = (
    *("committed", "read", "conflicts", "cancelled", "increments", "updates"),
    *("completed jobs", "failed jobs", "lost leases"),
    *("broken connection", "crash", "partition", "transfer", "installed"),
    *("find", "count", "one_of", "view.get", "view.scan", "view.find", "lost views", "stale gets"),
)
"""The events that a report counts. test_transactions.py requires that each occurs."""
_SLOWNESSES = (3, 10, 20)
"""Slow disks fill the frames, and prolong the time in which a new leader has not applied the old entries."""


def configure(node_id: str, peers: dict[str, str], random: Random, _: bool) -> Config:
    """Return a node's configuration, without an archive and with few snapshots, because those cost time.

    Some nodes keep only a few frames of the history of changes.
    """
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
    name: str,
    script: Callable[[World], Coroutine],
    events: Sequence[str],
    seed: int,
    keep_trace: bool,
    configure: Callable[..., Config] = configure,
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
    virtual_s = round(world.loop.time() - began_s, 6)
    operations = world.counts["operations"]
    return Report(seed, (), world.trace.digest(), world.loop.steps, virtual_s, operations, counts)


async def _script(world: World, nests_ranges: bool, only_gets: bool) -> None:
    await form(world)
    workload = Workload(world, nests_ranges, only_gets)
    random = world.random("faults")
    queueing = workload.queueing

    # Five clients run transactions and two run plain operations, until the faults end. Two more take jobs.
    plain_operations = (
        *[workload.write] * 4,
        *[workload.increment] * 2,
        *[workload.update] * 2,
        queueing.put,
    )
    roles = [(workload.transact,)] * 5 + [plain_operations] * 2
    async with asyncio.TaskGroup() as group:
        clients = [
            group.create_task(workload.run(SimClient(world, f"c{number}"), choices, lambda: world.is_calm))
            for number, choices in enumerate(roles)
        ]

        def is_drained() -> bool:
            return all(task.done() for task in clients) and queueing.is_drained()

        for name in ("w0", "w1"):
            group.create_task(workload.run(SimClient(world, name), (queueing.work,), is_drained))

        # Inject the faults.
        for _ in range(FAULT_COUNT):
            for machine in world.machines:
                machine.pace.slowness = random.choice(_SLOWNESSES)
            await asyncio.sleep(random.uniform(0.15, 0.35))
            await change_leader(world, random)
        if random.random() < 0.5:
            await _install_snapshot(world, random)

        # End the faults, and let all clients finish.
        world.calm()
        for machine in world.machines:
            machine.pace.slowness = 1
        await world.until(
            lambda: all(task.done() for task in clients), LIMIT_S, "the end of every transaction"
        )
    await world.until(world.is_converged, LIMIT_S, "all replicas equal")

    await _contend_without_faults(world, workload)
    await world.until(world.is_converged, LIMIT_S, "all replicas equal")

    # Check the clients' results and the rows of each node against the committed log.
    workload.check()
    for machine in world.machines:
        compare_rows(machine.name, world.replica(machine).store.view(), world.committed.model)


async def _contend_without_faults(world: World, workload: Workload) -> None:
    """Require that concurrent transactions of one client all succeed, and release their views and turns.

    A *turn* is a transaction's place in the client's own queue for a contended row.
    """
    db = SimClient(world, "calm", LIMIT_S)
    nodes = [node for _, node in (machine.running for machine in world.machines)]
    views = [node.views for node in nodes]
    abandoned_views = sum(map(len, views))  # Faults may have left some.
    first_call = len(workload.calls)

    await asyncio.gather(*(workload.transact(db) for _ in range(6)))

    for call in workload.calls[first_call:]:
        require(call.outcome in ("committed", "read"), f"{call.name} did not finish without faults")
    require(sum(map(len, views)) <= abandoned_views, "a view was not released")
    require(not db.transport.context.row_turns.queues, "a turn was not released")

    # Complete the jobs that these transactions have enqueued.
    await workload.run(db, (workload.queueing.work,), workload.queueing.is_drained)


async def _install_snapshot(world: World, random: Random) -> None:
    """Make the leader, with its views and indexes, fall behind so far that it needs a snapshot.

    Then it leads again.
    """
    await world.until(world.leader, LIMIT_S, "a leader")
    machine = world.leading()
    others = [other for other in world.machines if other is not machine]
    for member in world.machines:
        member.pace.slowness = 1

    world.fault("partition", machine.name)
    world.network.isolate(machine.name, [other.name for other in others])
    await world.until(lambda: world.leader() and world.leading() is not machine, LIMIT_S, "a new leader")

    # The new leader fills segments and takes snapshots, so it drops the log that the old one lacks.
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
    """Replace the leader by a crash, a partition or a transfer."""
    await world.until(world.leader, LIMIT_S, "a leader")
    machine = world.leading()
    raft = world.leader().raft
    others = [other for other in world.machines if other is not machine]

    # Try to strike while the followers have a write that is not committed.
    for _ in range(100):
        if all(world.replica(other).raft.last.index > raft.commit_index for other in others):
            break
        await asyncio.sleep(0.001)
    term = raft.term

    def has_new_leader() -> bool:
        leader = world.leader()
        return leader is not None and leader.raft.term > term

    match random.choice(("crash", "crash", "partition", "transfer")):
        case "crash":
            world.crash(machine, loses_power=random.random() < 0.5)
            await world.until(has_new_leader, LIMIT_S, "a new leader")
            await world.start(machine)
        case "partition":
            world.fault("partition", machine.name)
            world.network.isolate(machine.name, [other.name for other in others])
            await world.until(has_new_leader, LIMIT_S, "a new leader")
            world.network.heal()
        case "transfer":
            await _transfer(world, machine, random.choice(others))


async def _transfer(world: World, machine: Machine, successor: Machine) -> None:
    world.fault("transfer", machine.name, successor.name)
    process, node = machine.running
    with suppress(NeumannError):  # the successor may lag
        await process.call(node.leader_transfer(successor.name, 1.0))
