"""One seed of the queue simulation: several kinds of workers, under leader changes and then without faults.

Workers are stopped, cancelled and abandoned throughout. One *steady* worker runs all the time, and shows how
long due jobs wait. working.py has the clients' operations and the final checks. At the same time, bad_jobs.py
runs hanging and crashing jobs in a second queue.

The run covers `work` with its bundles, `take`, unique keys, `cancel`, and the offers by which a node hands
due rows to waiting workers.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress

from neumann.errors import OutcomeUnknown, Unavailable
from neumann.format.job_rows import DueKey
from neumann.format.times import NS_PER_S
from tests.campaigns.transactions.bad_jobs import BadJobs
from tests.campaigns.transactions.client import SimClient
from tests.campaigns.transactions.scenario import FAULT_COUNT, LIMIT_S, change_leader, run_script
from tests.campaigns.transactions.working import Working
from tests.campaigns.transactions.workload import Work
from tests.sim.cancelling import cancel_at
from tests.sim.checkers.violation import require
from tests.sim.keeping import form
from tests.sim.scenario import Report
from tests.sim.world import World

EVENTS = (
    *("handled jobs", "interrupted handlers", "abandoned jobs", "duplicates", "removed jobs"),
    *("hanging jobs", "crashing jobs", "bundles"),
    *("offer", "withdraw", "cancelled", "broken connection", "crash", "partition", "transfer"),
)
"""The events that a report counts. test_queues.py requires that each occurs."""
_SOON_S = 0.4
"""How long a due row may wait for an idle worker without faults. An offer that expires takes longer."""
_RECOVERY_S = 5.0
"""The same under faults, where a request can time out and its worker then pauses."""
_QUIET_S = 2.0
"""How long the clients run in the phase without faults."""
_SAMPLE_S = 0.02
_THINK_S = 0.15
"""A client's mean pause between two operations."""
_CANCELLED_SHARE = 0.15


def run(seed: int, *, keep_trace: bool = False) -> Report:
    return run_script("queues", _script, EVENTS, seed, keep_trace)


async def _script(world: World) -> None:
    await form(world)
    working = Working(world)
    random = world.random("faults")
    stop = asyncio.Event()
    async with asyncio.TaskGroup() as group:
        group.create_task(working.work_steadily(stop))
        group.create_task(_check_delays(world, working, stop))
        group.create_task(BadJobs(world).run())

        # The clients run while the leader changes and the machines are slowed down.
        is_over = asyncio.Event()
        clients = group.create_task(_run_clients(world, working, "early", is_over))
        for _ in range(FAULT_COUNT):
            for machine in world.machines:
                machine.pace.slowness = random.choice((1, 3, 10))
            await asyncio.sleep(random.uniform(0.3, 0.8))
            await change_leader(world, random)

        # The faults end, and so do these clients.
        world.calm()
        for machine in world.machines:
            machine.pace.slowness = 1
        is_over.set()
        await clients
        await asyncio.sleep(_RECOVERY_S)  # The steady worker has to recover the remaining jobs alone.

        # Without faults, new clients run under the stricter limit for delays.
        working.is_quiet = True
        is_over.clear()
        world.loop.call_later(_QUIET_S, is_over.set)
        await _run_clients(world, working, "late", is_over)
        await world.until(working.is_drained, LIMIT_S, "an empty queue")
        stop.set()

    working.check()


async def _run_clients(world: World, working: Working, name: str, is_over: asyncio.Event) -> None:
    """Run three producers, one of bursts, and two kinds of unreliable workers until `is_over` is set."""
    producer = (working.put, working.put, working.put_unique, working.cancel)
    workers = ((working.work_briefly,), (working.take, working.take, working.die))
    roles = (producer, producer, producer, (working.put_burst,), *workers)
    async with asyncio.TaskGroup() as group:
        for number, choices in enumerate(roles):
            group.create_task(_run_client(SimClient(world, f"{name}{number}"), choices, is_over))


async def _run_client(db: SimClient, choices: Sequence[Work], is_over: asyncio.Event) -> None:
    """Run random operations from `choices`. During faults, some are cancelled at a random await."""
    while not is_over.is_set():
        work = db.random.choice(choices)(db)
        db.world.counts["operations"] += 1
        with suppress(Unavailable, OutcomeUnknown):
            if not db.world.is_calm and db.random.random() < _CANCELLED_SHARE:
                await_number = db.random.randrange(6)
                was_cancelled = await cancel_at(work, await_number, is_late=db.random.random() < 0.5)
                db.world.counts["cancelled"] += was_cancelled
            else:
                await work
        await asyncio.sleep(db.random.expovariate(1 / _THINK_S))


async def _check_delays(world: World, working: Working, stop: asyncio.Event) -> None:
    """Require that no job or timer stays due for too long while there is a leader and an idle worker."""
    samples: Counter[tuple[str, int]] = Counter()
    while not stop.is_set():
        await asyncio.sleep(_SAMPLE_S)
        if not (world.leader() and working.has_idle_worker):
            continue

        limit_s = _SOON_S if working.is_quiet else _RECOVERY_S
        for key, revision in sorted(working.queued_rows()):
            if DueKey.parse(key).time_ns <= world.loop.time() * NS_PER_S:
                samples[key, revision] += 1
                waited_s = samples[key, revision] * _SAMPLE_S
                require(waited_s <= limit_s, f"{key!r} was due for {waited_s:.2f} s beside an idle worker")
