"""`update_all` and `delete_all` agree with a model, beside concurrent writers and through a failover.

The cluster is simulated. Its connections break during writes, stale reads go to any node, and the leader is
cut off in the middle of the call. Small batches make the call long enough for that.
"""

import asyncio
from collections import Counter

import pytest

from neumann import Extend
from neumann.client import find
from neumann.client.typed import bulk
from neumann.errors import ConditionFailed
from tests.campaigns.transactions import scenario
from tests.campaigns.transactions.client import SimClient
from tests.client.intercepting import intercept
from tests.sim.keeping import form
from tests.sim.world import World

KEYS = [f"{n:02}" for n in range(48)]
BATCH_ROWS = 4
WRITERS = 3
DELAY_S = 0.2  # The longest pause before a write, in which the others can change what was read for it.
LIFETIME_S = 25.0  # longer than a run
TIMEOUT_S = 60.0  # long enough that every write learns its outcome
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(1, 20))]

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(bulk, "PAGE_ROWS", BATCH_ROWS)
    monkeypatch.setattr(find, "PAGE_ROWS", BATCH_ROWS)  # `delete_all` writes a batch for each page.


def simulate(seed, script):
    """Run `script(world, db)` on a new cluster."""

    async def run():
        await form(world)
        db = SimClient(world, "client", TIMEOUT_S)

        async def commit_late(commit, *arguments):
            await asyncio.sleep(db.random.uniform(0, DELAY_S))
            return await commit(*arguments)

        intercept(db, "commit", commit_late)
        await script(world, db)

    world = World(f"sweep {seed}", configure=scenario.configure)
    with world:
        world.loop.run(run(), 10 * LIFETIME_S)


async def disturbed(world, sweep, write):
    """Return `await sweep(progress)`. Meanwhile clients repeat `write(db, key)`, and the leader changes."""
    old_leader = world.leading()
    is_done = False

    async def keep_writing(db):
        while not is_done:
            await write(db, db.random.choice(KEYS))
            await asyncio.sleep(db.random.uniform(0, DELAY_S))

    def cut_off_leader():
        others = [machine.name for machine in world.machines if machine is not old_leader]
        world.network.isolate(old_leader.name, others)

    def progress(total):
        if not totals:  # The delay lets the cut fall into any step of the next batch.
            world.loop.call_later(world.random("failover").uniform(0, DELAY_S), cut_off_leader)
        totals.append(total)

    totals = []
    async with asyncio.TaskGroup() as writers:
        for number in range(WRITERS):
            writers.create_task(keep_writing(SimClient(world, f"writer {number}", TIMEOUT_S)))
        count = await sweep(progress)
        assert world.leading() is not old_leader
        is_done = True

    assert totals[-1] == count
    return count


@pytest.mark.parametrize("seed", SEEDS)
def test_update_all_changes_each_row_once_and_loses_no_other_write(seed):
    async def script(world, db):
        expiring = set(KEYS[::3])
        deleted = set()
        added = Counter()
        await db.put_many("t", {key: {"added": 0, "swept": 0} for key in KEYS if key not in expiring})
        await db.put_many("t", {key: {"added": 0, "swept": 0} for key in expiring}, expires_in=LIFETIME_S)

        async def add(tx, key):
            if await tx.get("t", key):
                await tx.update("t", key, lambda old: old | {"added": old["added"] + 1}, keep_expiry=True)
                return 1
            return 0

        async def write(writer, key):
            action = writer.random.choice(["add", "add", "add", "add", "extend", "delete"])
            if action == "add":
                amount = await writer.transact(lambda tx: add(tx, key))
                added[key] += amount
            elif action == "delete" and key.endswith("7"):
                await writer.delete("t", key)
                deleted.add(key)
            elif action == "extend" and (row := await writer.get("t", key)):
                try:
                    await writer.batch([Extend("t", key, row.revision, LIFETIME_S)])
                except ConditionFailed:
                    return
                expiring.add(key)

        def sweep(progress):
            return db.update_all("t", lambda old: old | {"swept": old["swept"] + 1}, progress=progress)

        count = await disturbed(world, sweep, write)

        kept = [key for key in KEYS if key not in deleted]
        assert added.total() > 0
        assert {row.key: row.value async for row in db.scan("t")} == {
            key: {"added": added[key], "swept": 1} for key in kept
        }
        assert len(kept) <= count <= len(KEYS)  # A row may have been deleted after its change.
        assert {key for key in kept if await db.expires_in("t", key)} == expiring - deleted

        # The new leader deletes the rows whose expiry was kept.
        await asyncio.sleep(LIFETIME_S + 3)
        assert {row.key async for row in db.scan("t")} == set(kept) - expiring

    simulate(seed, script)


@pytest.mark.parametrize("seed", SEEDS)
def test_delete_all_deletes_exactly_the_rows_that_match_at_their_delete(seed):
    async def script(world, db):
        paid = set(KEYS[::5])
        await db.put_many("t", {key: {"is_paid": key in paid, "visits": 0} for key in KEYS})

        async def visit(tx, key, pays):
            if row := await tx.get("t", key):
                tx.put("t", key, {"is_paid": pays or row.value["is_paid"], "visits": row.value["visits"] + 1})
            return pays and row is not None

        async def write(writer, any_key):
            # Prefer the rows that are deleted next.
            upcoming = [row.key async for row in writer.find("t", {"is_paid": False}, limit=BATCH_ROWS)]
            key = writer.random.choice([*upcoming, any_key])
            pays = writer.random.random() < 0.5
            if await writer.transact(lambda tx: visit(tx, key, pays)):
                paid.add(key)

        def sweep(progress):
            return db.delete_all("t", where={"is_paid": False}, progress=progress)

        count = await disturbed(world, sweep, write)

        assert {row.key async for row in db.scan("t")} == paid
        assert count == len(KEYS) - len(paid)

    simulate(seed, script)
