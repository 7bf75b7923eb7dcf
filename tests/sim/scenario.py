"""Runs one seed of the simulation: starts a cluster, injects faults under load, and requires a recovery.

Safety is checked all the time. Liveness is checked at the end: once everything is repaired, clients are
served again, and all replicas become equal within a bounded time. Each run has at least OPERATIONS_MIN client
operations and FAULTS_MIN faults. tests/campaigns/sim calls `run`, and `_script` has the phases. A failure
carries the command that repeats it.

faults.py describes each fault: power loss at any disk operation; slow, full, failing, corrupt and replaced
disks; suspended processes; wrong clocks; partitions, firewalls and stale names; and lost, duplicated and
reordered messages. operator.py works concurrently.

Clients built on neumann/client read, write, watch, let rows expire and take locks. Some lock calls are
cancelled at a random await; tests/client tries every await. Requests reach a node by RPC, through
node/direct.py or through a row cache, and the report counts those that took a fast path for single-node
clusters.

Each seed draws how soon frames overlap, and how many bytes count as a heartbeat. Some seeds have more:

- Half of them start at feature level 3, as in `sim-protection`, and the operator raises it.
- A quarter begin as one embedded store without a port, which grows into the cluster under faults.
- Another quarter of those with drawn faults first replace machines (replacing.py).
- About one in seven has a disaster: one machine is restored from the archive, and the others return with
  their old state.
- In one in ten, a partitioned node is restored while the others keep running.
- A quarter of those with drawn faults end with a restore whose two timelines meet under faults (meeting.py).
  Before that, they rehearse a recovery on a copy of a member (rehearsal.py).
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from dataclasses import dataclass, replace
from typing import Any

from neumann.config import NodeConfig
from neumann.errors import OutcomeUnknown, RefusedByState, Unavailable
from neumann.node.node import Node
from tests.sim import distance, meeting, memtables, merges, rehearsal, replacing
from tests.sim.callers import SHORT_PATHS
from tests.sim.clients import THINK_S, Client
from tests.sim.disaster import rejoin, restore_apart, strike
from tests.sim.faults import CLOCK_FAULTS, RARE, draw, trouble
from tests.sim.keeping import keep_all_up, watch
from tests.sim.loop import ProcessDied
from tests.sim.operator import PAUSE_MAX_S
from tests.sim.repairing import REMEDY_S, move_corrupt_away, repair_file
from tests.sim.world import World

CLIENT_COUNT = 7
READER_COUNT = 3
OPERATIONS_MIN = 2000
OPERATIONS_IN_TROUBLE = 1200  # "Trouble" is the phase with faults.
FAULTS_MIN = 20
THINK_AHEAD_S = 20 * THINK_S
"""The pause of clients that are ahead of the faults, so that a seed has enough of both, and little more."""
CALM_S = 0.5  # How long clients use a formed cluster before the faults begin.
EARLY_SHARE = 0.25
"""The share of seeds in which faults begin before the cluster exists."""
DISASTER_SHARE = 0.3
"""The share of the seeds with an archive that end in a restore from it."""
APART_SHARE = 0.3
"""The share of the others in which a node that is cut off is restored, and the cluster runs on."""
# How long a single node runs under faults before it grows.
ALONE_S = 3.0
ALONE_KINDS = ("crash", "weather", "slow-disk", "stall", "failed-sync", "full-disk", "clock", "reset")
"""The faults that a single node must survive."""
UNARCHIVED_S = 0.4  # How long clients write just before a disaster.
TROUBLE_MIN_S, TROUBLE_MAX_S = 3.0, 30.0
"""After the maximum, the faults no longer wait for the clients to reach OPERATIONS_IN_TROUBLE."""
RECOVERY_LIMIT_S = 20.0
_RETRY_S = 0.1
RUN_LIMIT_S = 300.0

EVENTS = (
    "leader changes",
    "truncated",
    "installed",
    "repaired",
    "let go",
    "floors",
    "crash",
    "power losses",
    "stopped by itself",
    "snapshots",
    "segments",
    "archived",
    "operated",
    "operator's remove",
    "operator's add",
    "operator's transfer",
    "operator's pause",
    "operator's rejoin",
    "operator's compact",
    *merges.EVENTS,
    *memtables.EVENTS,
    "grows",
    *replacing.EVENTS,
    "restores",
    "ended",
    "restored apart",
    *meeting.EVENTS,
    *rehearsal.EVENTS,
    "watched",
    "cached",
    "listed pages",
    "turns",
    "cancelled turns",
    "late writes",
)
"""What a report counts besides the clients' operations and each kind of fault."""
EXCUSED = ("refused for rot", "stopped for rot")
"""Events that a node may cause, but need not; they are counted where they happen."""


@dataclass(frozen=True, slots=True)
class Report:
    """The summary of a run. The same seed gives the same report everywhere.

    Attributes:
        kinds: The kinds of faults.
        digest: A hash of the whole trace.
        steps: The number of callbacks that the event loop ran.
        operations: The number of client operations.
        counts: How often each event and fault happened.
    """

    seed: int
    kinds: tuple[str, ...]
    digest: str
    steps: int
    virtual_s: float
    operations: int
    counts: Mapping[str, int]

    def __str__(self) -> str:
        counts = ", ".join(f"{count} {name}" for name, count in self.counts.items() if count)
        return (
            f"seed {self.seed} {'+'.join(self.kinds)}: {self.operations} operations"
            f" in {self.virtual_s:.3f} s, {self.steps} steps, {counts}, {self.digest}"
        )


def run(seed: int, kinds: tuple[str, ...] = (), *, keep_trace: bool = False) -> Report:
    """Run one seed, with the kinds of faults that it draws, or with these.

    Raises the error that broke the run, with the command that repeats it as a note.
    """
    world = World(f"{seed}/{'+'.join(kinds)}", keep_trace=keep_trace)
    fault_kinds = kinds or draw(world.random("kinds"))
    options = f" --kinds {','.join(kinds)}" if kinds else ""
    with (
        merges.scaled_down(world.random("merges"), world.counts),
        memtables.scaled_down(world.random("memtables"), world.counts),
    ):
        script = _script(
            world,
            fault_kinds,
            is_alone=begins_alone(seed),
            replaces=replaces_members(seed) and not kinds,
            may_meet=not kinds,
        )
        return simulate(world, script, seed, fault_kinds, options, RUN_LIMIT_S)


def simulate(
    world: World,
    script: Coroutine[Any, Any, None],
    seed: int,
    fault_kinds: tuple[str, ...],
    options: str,
    limit_s: float,
) -> Report:
    """Run the script of a seed. `options` are those of the command that repeats it."""
    began_s = world.loop.time()
    with world, distance.scaled_down(world.random("distance")):
        try:
            world.loop.run(script, limit_s)
        except BaseException as caught:
            error = _innermost(caught)
            error.add_note(f"repeat it with: scripts/campaign sim --seeds {seed}{options}")
            error.add_note(
                f"at {world.loop.time() - began_s:.6f} s, {'+'.join(fault_kinds)}; {world.describe()}"
            )
            raise error from None
        finally:
            if world.keeps_trace:
                print("\n".join(world.trace.lines))

    return Report(
        seed,
        fault_kinds,
        world.trace.digest(),
        world.loop.steps,
        round(world.loop.time() - began_s, 6),
        world.clients.operations,
        _counts(world),
    )


def begins_alone(seed: int) -> bool:
    """Return whether this seed begins with a single node that grows into the cluster."""
    return seed % 4 == 3


def replaces_members(seed: int) -> bool:
    return seed % 4 == 1


def _counts(world: World) -> dict[str, int]:
    """Collect the counts of a report from the world and its checkers."""
    clients, counted = world.clients, world.counts
    totals = {
        "acknowledged": clients.acknowledged,
        "unknown": clients.unknown,
        "refused": clients.refused,
        "reads": clients.reads,
        **{name: counted[name] for name in EVENTS},
        "repeats": counted["repeats"] + world.sessions.repeats,
        "leader changes": counted["leader changes"] + max(0, len(world.election.leaders) - 1),
        "expired": world.expiry.deletes,
        "snapshots": len(world.layout.digests),
        "segments": len(world.segments.digests),
        "archived": sum(archive.segments for archive in world.archives),
        "faults": counted["faults"],
        **{name: sum(machine.short_paths[name] for machine in world.machines) for name in SHORT_PATHS},
    }
    excused = {name: counted[name] for name in EXCUSED if counted[name]}
    return totals | excused | {name: counted[name] for name in sorted(world.fault_kinds)}


def _innermost(error: BaseException) -> BaseException:
    """Unwrap the first error from nested exception groups."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


async def live_alone(world: World, kinds: tuple[str, ...]) -> None:
    """Run the first machine without a port and peers, and stop it, so that it can start with them."""
    first, *others = world.machines
    cluster_config = first.config
    first.config = replace(
        cluster_config, node=NodeConfig(id=first.name, data_dir=first.paths.root, listen="", admin_listen="")
    )
    first.pace.has_fast_disk = True
    world.expiry.is_portless = True
    del world.machines[1:]

    await world.start(first)
    background_tasks = keep_all_up(world) + watch(world.watch_files())
    await world.until(world.is_formed, RECOVERY_LIMIT_S, "it leads")
    survivable = tuple(kind for kind in kinds if kind in ALONE_KINDS)
    await _run_under_faults(world, survivable or ("crash",), lambda world: asyncio.sleep(ALONE_S))
    await recover(world, operations=0)
    for task in background_tasks:
        task.cancel()

    # Stop the node, so that its next start has a port and peers.
    await world.stop(first)
    first.config = cluster_config
    world.is_calm = False
    world.expiry.is_portless = False
    world.machines += others
    world.note("grows")


async def _replace_members(world: World) -> None:
    """Replace machines while a client writes, so that a node that misses this may need a snapshot."""
    await world.until(world.is_formed, RECOVERY_LIMIT_S, "three voters and a leader")
    async with asyncio.TaskGroup() as group:
        replaced = group.create_task(replacing.replace_some(world, world.random("replace")))
        group.create_task(world.client(1, is_reader=False).run(replaced.done, lambda: THINK_AHEAD_S))

        # A node that misses two replacements may have no peer left, and then needs its operator.
        operator = group.create_task(replacing.copy_peers_when_told(world))
        replaced.add_done_callback(lambda _: operator.cancel())


async def _script(
    world: World, kinds: tuple[str, ...], *, is_alone: bool, replaces: bool, may_meet: bool
) -> None:
    # Start the cluster.
    if is_alone:
        await live_alone(world, kinds)
    for machine in world.machines:
        await world.start(machine)
    if replaces:
        await _replace_members(world)
    background_tasks = keep_all_up(world)
    if replaces:
        background_tasks += watch(replacing.copy_peers_when_told(world))

    faults_begin_early = world.random("early").random() < EARLY_SHARE
    if not faults_begin_early and not is_alone:
        await world.until(world.is_formed, RECOVERY_LIMIT_S, "three voters and a leader")
        world.note("formed")
    background_tasks += watch(world.watch_files())

    # Inject faults under load, and recover.
    await _run_under_faults(world, kinds, _wait_for_enough_faults)
    await recover(world, OPERATIONS_MIN)

    # With an archive, the seed may continue with one of three kinds of restore.
    if world.is_archived and world.random("disaster").random() < DISASTER_SHARE:
        await _recover_from_disaster(world, kinds)
    elif world.is_archived and world.random("apart").random() < APART_SHARE:
        await restore_apart(world, world.random("apart/what"))
        await recover(world, OPERATIONS_MIN)
    elif world.is_archived and may_meet:
        await rehearsal.rehearse(world, world.random("rehearsal").choice(rehearsal.EVENTS))
        await recover(world, OPERATIONS_MIN)
        await meeting.restore_and_meet(world, meeting.draw(world.random("meeting")))
        await recover(world, OPERATIONS_MIN)

    # Everything must also survive a clean restart of all nodes.
    for task in background_tasks:
        task.cancel()
    for machine in world.machines:
        await world.stop(machine)
    for machine in world.machines:
        await world.start(machine)
    await world.until(world.is_converged, RECOVERY_LIMIT_S, "all replicas equal after an orderly stop")
    world.finish_checks()


async def _recover_from_disaster(world: World, kinds: tuple[str, ...]) -> None:
    """Write briefly, stop all nodes and restore one. Continue the faults until the last node must rejoin."""
    await _run_under_faults(world, (), lambda world: asyncio.sleep(UNARCHIVED_S))
    stale = await strike(world, world.random("disaster/what"))

    common_kinds = tuple(kind for kind in kinds if kind not in RARE)
    await _run_under_faults(world, common_kinds, lambda world: asyncio.sleep(TROUBLE_MIN_S))
    await rejoin(world, stale)
    await recover(world, OPERATIONS_MIN)


def _create_clients(world: World) -> list[Client]:
    return [world.client(number, is_reader=number <= READER_COUNT) for number in range(1, CLIENT_COUNT + 1)]


async def _run_under_faults(
    world: World, kinds: tuple[str, ...], wait_for_end: Callable[[World], Awaitable[None]]
) -> None:
    """Run clients and an operator under these faults until `wait_for_end` returns. Then end them."""
    world.is_calm = False
    async with asyncio.TaskGroup() as group:
        for client in (*_create_clients(world), *world.coordinating()):
            group.create_task(client.run(lambda: world.is_calm, lambda: _think_s(world)))
        group.create_task(world.operator().run(lambda: world.is_calm))

        await asyncio.sleep(CALM_S if world.is_formed() else 0.0)
        group.create_task(trouble(world, kinds))
        await wait_for_end(world)
        world.calm()

    await world.until(lambda: all(m.is_up for m in world.machines), RECOVERY_LIMIT_S, "all machines up")


def _think_s(world: World) -> float:
    """Return a client's pause between operations, which is longer while clients are ahead of the faults."""
    client_progress = world.clients.operations / OPERATIONS_IN_TROUBLE
    fault_progress = world.counts["faults"] / FAULTS_MIN
    return THINK_AHEAD_S if client_progress > fault_progress else THINK_S


async def recover(world: World, operations: int) -> None:
    """Require that clients are served, all nodes take part, and all commits are archived and replicated.

    Clients run until more than 50 further writes are acknowledged, and the run has `operations` in all.
    """
    acknowledged_before = world.clients.acknowledged

    def are_clients_served() -> bool:
        return (
            world.clients.acknowledged > acknowledged_before + 50 and world.clients.operations >= operations
        )

    async with asyncio.TaskGroup() as group:
        served = group.create_task(
            world.until(are_clients_served, RECOVERY_LIMIT_S, "clients are served again")
        )
        for client in _create_clients(world):
            group.create_task(client.run(served.done))
        group.create_task(_end_pause(world))

    await _follow_remedies(world)
    await world.until(world.is_formed, RECOVERY_LIMIT_S, "three voters and a leader")
    await repair_file(world)
    if world.is_archived:
        await _flush_archive(world)
    await world.until(world.is_converged, RECOVERY_LIMIT_S, "all replicas equal")
    world.finish_checks()


async def _end_pause(world: World) -> None:
    """Resume writes after clock faults, as a client whose write is refused is told to do.

    A pause ends at a time on the leader's clock. If that clock was wrong, the end may be far away.
    """
    if not world.fault_kinds.isdisjoint(CLOCK_FAULTS):
        await asyncio.sleep(PAUSE_MAX_S)
        with contextlib.suppress(RefusedByState):  # there is no pause
            await _ask_any_node(world, lambda node: node.resume_writes(RECOVERY_LIMIT_S))


async def _flush_archive(world: World) -> None:
    """Archive the whole log, with one retry if a corrupt copy in the archive was in the way."""
    try:
        await _ask_any_node(world, lambda node: node.archive_flush(RECOVERY_LIMIT_S))
    except OutcomeUnknown as error:
        if not move_corrupt_away(world, error.message):
            raise
        await _ask_any_node(world, lambda node: node.archive_flush(RECOVERY_LIMIT_S))


async def _ask_any_node(world: World, request: Callable[[Node], Coroutine[Any, Any, object]]) -> None:
    """Send an operator's request to one node after the other, until one answers.

    A node does not answer while it installs a snapshot, rejoins, or has corruption that no peer can repair.
    """
    deadline_s = world.loop.time() + RECOVERY_LIMIT_S
    while True:
        for machine in world.machines:
            if machine.process is None or machine.node is None:
                continue
            try:
                await machine.process.call(request(machine.node))
                return
            except (Unavailable, ProcessDied) as error:
                if world.loop.time() >= deadline_s:
                    raise
                world.note("asks again", machine.name, type(error).__name__)
        await asyncio.sleep(_RETRY_S)


async def _follow_remedies(world: World) -> None:
    """Rejoin the nodes that ask for it because no peer has their corrupt table file any more."""
    for machine in world.machines:
        if machine.has_rotted and not world.is_formed():
            await asyncio.sleep(REMEDY_S)
            if machine.is_up and world.replica(machine) is None:
                await rejoin(world, machine)


async def _wait_for_enough_faults(world: World) -> None:
    """Wait until the phase with faults has had enough time, client operations and faults."""
    began_s = world.loop.time()

    def is_enough() -> bool:
        elapsed_s = world.loop.time() - began_s
        has_enough_operations = world.clients.operations >= OPERATIONS_IN_TROUBLE or elapsed_s > TROUBLE_MAX_S
        return elapsed_s > TROUBLE_MIN_S and has_enough_operations and world.counts["faults"] >= FAULTS_MIN

    while not is_enough():
        await asyncio.sleep(0.05)
