"""The operations of the clients in queue_scenario.py, and the checks of what happened to their jobs.

No job may be lost, added twice, held by two workers at once, or delivered after it was cancelled. The checks
read the simulation's model, which has every committed version of each row. The queue is stored in these
tables: DUE (waiting jobs, and timers that recover abandoned ones), TAKEN, LEASES, FAILED and UNIQUE.

A handler that completes its job in a transaction also writes a row, the job's *effect*.

A *burst* is a backlog of jobs that are nearly all very short, so that workers claim them in bundles.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import batched, pairwise
from typing import NamedTuple

import neumann
from neumann import Job, Transaction
from neumann.client.queues.bundle import JOBS_MAX, OVERDUE_S
from neumann.client.queues.delivery import Delivery
from neumann.errors import LockLost, QueueTimeout
from neumann.format.command import unpack_value
from neumann.format.job_rows import DUE, FAILED, LEASES, TAKEN, UNIQUE, DueKey, is_timer
from neumann.format.times import NS_PER_S
from neumann.format.tuple_keys import split_key
from tests.campaigns.transactions.client import SimClient
from tests.sim.checkers.violation import require
from tests.sim.world import World

_QUEUE = "work"
_PREFIX = neumann.key(_QUEUE)
_EFFECTS = "effects"
_OPTIONS = {"lease_s": 1.0, "attempts_max": 100, "backoff_s": 0.01}
_STEADY_CONCURRENCY = 4
_BURST_JOBS = 50
_BURST_PAUSE_S = 0.6
_BUNDLED_S_MAX = 3 * OVERDUE_S
"""How long a very short job may stay in a bundle without faults. It includes the writes at both ends."""


class _Handler(NamedTuple):
    """How the handler treats a kind of job: it chooses a duration, and then fails, transacts or returns."""

    durations_s: Sequence[float]
    failed_share: float
    transacted_share: float


_USUAL = _Handler((0, 0.02, 0.2), failed_share=0.15, transacted_share=0.5)
_IN_BURST = _Handler((0,) * 20 + (0.001,) * 4 + (0.25,), failed_share=0.04, transacted_share=0.04)


class _Failure(Exception):
    """The application's own exception."""


class Working:
    """Performs the operations, and records their results. The value of each job is its name.

    `is_quiet` means that the clients have recovered from all faults.
    """

    def __init__(self, world: World) -> None:
        self.is_quiet = False
        self._world = world
        self._count = 0
        self._acknowledged: list[tuple[str, str]] = []  # (name, job id) of each successful put
        self._running: Counter[str] = Counter()  # the running handlers of each client
        self._returned: set[str] = set()  # jobs whose handler returned without writing an effect
        self._cancelled: set[str] = set()
        self._unanswered_cancels: Counter[str] = Counter()  # These may have removed their job.
        self._quiet_jobs: set[str] = set()  # Without faults, their number of attempts is exact.
        self._slow_jobs: set[str] = set()  # jobs whose own handler has outlasted a bundle
        self._failures: Counter[str] = Counter()
        self._problems: list[str] = []  # `work` would only log what a handler raises.

    @property
    def has_idle_worker(self) -> bool:
        return self._running["steady"] < _STEADY_CONCURRENCY

    # --- producers -------------------------------------------------------------------------------

    async def put(self, db: SimClient) -> None:
        self._count += 1
        name = f"job-{self._count}"
        if self.is_quiet:
            self._quiet_jobs.add(name)
        job_id = await db.queue(_QUEUE).put(name, delay_s=db.random.choice((0, 0, 0.3)))
        self._acknowledged.append((name, job_id))

    async def put_burst(self, db: SimClient) -> None:
        """Put many short jobs in one transaction, and leave the workers some time for them."""

        async def put_all(tx: Transaction) -> list[tuple[str, str]]:
            return [(name, tx.queue(_QUEUE).put(name)) for name in names]

        self._count += 1
        names = [f"burst-{self._count}-{number}" for number in range(_BURST_JOBS)]
        if self.is_quiet:
            self._quiet_jobs.update(names)
        acknowledged = await db.transact(put_all)
        self._acknowledged += acknowledged
        await asyncio.sleep(_BURST_PAUSE_S)

    async def put_unique(self, db: SimClient) -> None:
        """Put a job with a unique key. The key changes every half second, so puts often collide."""
        name = f"unique-{int(self._world.loop.time() * 2)}"
        job_id = await db.queue(_QUEUE).put(name, unique=name)
        self._world.counts["duplicates"] += (name, job_id) in self._acknowledged
        self._acknowledged.append((name, job_id))

    async def cancel(self, db: SimClient) -> None:
        """Cancel one of the two newest jobs, and check the result."""
        if not self._acknowledged:
            return
        name, job_id = db.random.choice(self._acknowledged[-2:])
        waiting_before = self._waiting_rows(job_id)

        self._unanswered_cancels[name] += 1
        was_removed = await db.queue(_QUEUE).cancel(job_id)
        self._unanswered_cancels[name] -= 1

        if was_removed:
            require(name not in self._cancelled, f"{name} was cancelled twice")
            self._cancelled.add(name)
            self._world.counts["removed jobs"] += 1
        else:
            require(not waiting_before & self._waiting_rows(job_id), f"cancel overlooked the waiting {name}")

    # --- workers ---------------------------------------------------------------------------------

    async def work_steadily(self, stop: asyncio.Event) -> None:
        db = SimClient(self._world, "steady")
        await db.queue(_QUEUE).work(partial(self._handle, db), _STEADY_CONCURRENCY, stop=stop, **_OPTIONS)
        require(stop.is_set(), "work ended by itself")

    async def work_briefly(self, db: SimClient) -> None:
        """Work until a stop or a cancellation, with a grace period that many handlers exceed."""
        stop = asyncio.Event()
        duration_s = db.random.uniform(0, 0.4)
        is_stopped = db.random.random() < 0.5
        if is_stopped:
            self._world.loop.call_later(duration_s, stop.set)
        grace_s = db.random.choice((0, 0.05))

        with suppress(TimeoutError):
            async with asyncio.timeout(None if is_stopped else duration_s):
                await db.queue(_QUEUE).work(partial(self._handle, db), 2, grace_s, stop, **_OPTIONS)
        require(not self._running[db.name], "a handler outlived its worker")

    async def take(self, db: SimClient) -> None:
        """Take one job, unless a cancellation ends the wait."""
        taking = db.queue(_QUEUE).take(wait_s=db.random.choice((0, 0.1, None)), **_OPTIONS)
        with suppress(TimeoutError, LockLost, _Failure):
            async with asyncio.timeout(db.random.uniform(0, 0.3)) as limit, taking as job:
                limit.reschedule(None)
                await self._handle(db, job)

    async def die(self, db: SimClient) -> None:
        """Abandon a job, which only its timer can then recover."""
        with suppress(QueueTimeout):
            job = await Delivery(db.transport, _QUEUE, wait_s=0.2, **_OPTIONS).begin()
            job.claim.lease.stop()
            self._failures[job.value] += 1
            self._world.counts["abandoned jobs"] += 1

    async def _handle(self, db: SimClient, job: Job) -> None:
        """Handle a job: fail, complete it in a transaction, or just return."""

        async def complete(tx: Transaction) -> None:
            tx.put(_EFFECTS, name, job.attempts)
            tx.complete(job)

        name = job.value
        if name in self._cancelled:
            self._problems.append(f"{name} was delivered after it was cancelled")
        if name in self._quiet_jobs and name in self._returned:
            self._problems.append(f"{name} ran again after its handler had returned")
        if name in self._quiet_jobs and job.attempts != self._failures[name] + 1:
            self._problems.append(
                f"{name} is in attempt {job.attempts}, with {self._failures[name]} failures"
            )

        handler = _IN_BURST if name.startswith("burst") else _USUAL
        duration_s = db.random.choice(handler.durations_s)
        if duration_s > OVERDUE_S:
            self._slow_jobs.add(name)

        self._running[db.name] += 1
        try:
            await asyncio.sleep(duration_s)
            if db.random.random() < handler.failed_share:
                self._failures[name] += 1
                raise _Failure
            if db.random.random() < handler.transacted_share:
                await db.transact(complete)
            else:
                self._returned.add(name)
            self._world.counts["handled jobs"] += 1
        except asyncio.CancelledError:
            self._world.counts["interrupted handlers"] += 1
            raise
        finally:
            self._running[db.name] -= 1

    # --- the committed rows ----------------------------------------------------------------------

    def queued_rows(self) -> set[tuple[str, int]]:
        """Return the key and the revision of each waiting job and each timer."""
        rows = self._world.committed.model.versions.items()
        return {
            (key, versions[-1].revision)
            for (table, key), versions in rows
            if table == DUE and key.startswith(_PREFIX) and versions[-1].value
        }

    def _waiting_rows(self, job_id: str) -> set[tuple[str, int]]:
        return {
            (key, revision) for key, revision in self.queued_rows() if job_id in key and not is_timer(key)
        }

    def is_drained(self) -> bool:
        tables = {table for table, key in self._world.committed.model.rows() if key.startswith(_PREFIX)}
        return tables.isdisjoint((DUE, TAKEN, LEASES, FAILED))

    def check(self) -> None:
        """Check the history of a drained queue."""
        require(not self._problems, "; ".join(self._problems))
        self._check_one_worker_per_job()
        self._check_bundles()

        added = self._added_jobs()
        for name, job_id in self._acknowledged:
            require(job_id in added[name], f"{name} was acknowledged with an id that no job has")
        for name, ids in added.items():
            require(len(ids) == 1, f"{name} was added twice")
            self._check_ending(name)

        unique_jobs = {name: ids for name, ids in added.items() if name.startswith("unique")}
        require(self._unique_keys() == unique_jobs, "a unique key and its job were not written together")

    def _check_one_worker_per_job(self) -> None:
        """Require that claims were never overwritten. A version without a value is a delete."""
        for (table, key), versions in self._world.committed.model.versions.items():
            if table == LEASES:
                is_overwritten = any(old.value and new.value for old, new in pairwise(versions))
                require(not is_overwritten, f"two workers had the lease {key!r}")
            elif table == TAKEN:  # An expired lease may be deleted again, but a delivery ends only once.
                alternates = all(bool(old.value) != bool(new.value) for old, new in pairwise(versions))
                require(alternates, f"two workers had the job {key!r}")

    def _check_bundles(self) -> None:
        """Require that bundles are small, have only first attempts, and do not wait for a slow job."""
        bundles = [claims for claims in self._claims_by_entry().values() if len(claims) > 1]
        self._world.counts["bundles"] = len(bundles)

        for claims in bundles:
            require(len(claims) <= JOBS_MAX, f"one entry claimed {len(claims)} jobs")
            for name, attempts, held_s in claims:
                require(attempts == 1, f"{name} shared a bundle in attempt {attempts}")
                if name in self._quiet_jobs and name not in self._slow_jobs:
                    require(held_s <= _BUNDLED_S_MAX, f"{name} was held up in a bundle for {held_s:.2f} s")

    def _claims_by_entry(self) -> dict[int, list[tuple[str, int, float]]]:
        """Return {index: [(name, attempt, seconds until the delivery ended)]} for the entries that claim."""
        claims = defaultdict(list)
        for (table, key), versions in self._world.committed.model.versions.items():
            if table == TAKEN and key.startswith(_PREFIX):
                for claim, end in batched(versions, 2, strict=True):
                    job = unpack_value(claim.value)
                    held_s = (end.time_ns - claim.time_ns) / NS_PER_S
                    claims[claim.revision].append((job["value"], job["attempts"], held_s))
        return claims

    def _check_ending(self, name: str) -> None:
        """Require that the job ended at most once, and that it did not just vanish."""
        effects = len(self._world.committed.model.versions.get((_EFFECTS, name), ()))
        endings = effects + (name in self._cancelled)
        require(endings <= 1, f"{name} was completed or cancelled {endings} times")
        require(endings or name in self._returned or self._unanswered_cancels[name], f"{name} was lost")

    def _added_jobs(self) -> dict[str, dict[str, int]]:
        """Return {name: {job id: index at which it was first enqueued}}."""
        added: dict[str, dict[str, int]] = defaultdict(dict)
        for (table, key), versions in self._world.committed.model.versions.items():
            if table == DUE and key.startswith(_PREFIX) and not is_timer(key):
                first = versions[0]
                name = unpack_value(first.value)["value"]
                added[name].setdefault(DueKey.parse(key).job_id, first.revision)
        return added

    def _unique_keys(self) -> dict[str, dict[str, int]]:
        """Return {unique key: {job id: index at which the key was first written}}."""
        unique_keys = {}
        for (table, key), versions in self._world.committed.model.versions.items():
            if table == UNIQUE and key.startswith(_PREFIX):
                first = versions[0]
                unique_keys[split_key(key)[1]] = {unpack_value(first.value): first.revision}
        return unique_keys
