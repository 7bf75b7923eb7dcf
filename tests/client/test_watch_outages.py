"""A watch waits through an outage, and ends for an error that no wait can resolve.

Most tests run the real client against a simulated cluster, where an outage of minutes takes no time.
"""

import asyncio
import shutil
from contextlib import closing

import pytest

import neumann
import neumann.sync
from neumann import Delete, Put
from neumann.client import reads
from neumann.errors import (
    BackPressure,
    Compacted,
    NeumannError,
    TimelineChanged,
    Unauthorized,
    Unavailable,
    WrongHistory,
)
from tests.campaigns.transactions.client import SimClient
from tests.client.intercepting import intercept
from tests.sim.keeping import form
from tests.sim.world import World
from tests.support.ports import free_ports

pytestmark = pytest.mark.integration

TIMEOUT_S = 1.0
OUTAGE_S = 5 * TIMEOUT_S
LIMIT_S = 20.0


def simulate(script):
    """Run `script(world, db)` on a formed cluster of three, with a client whose timeout is TIMEOUT_S."""
    world = World(script.__qualname__)

    async def main():
        await form(world)
        world.calm()
        db = SimClient(world, "watcher", TIMEOUT_S)
        await script(world, db)
        await db.close()

    with world:
        world.loop.run(main(), limit_s=400)


def follow(changes):
    """Return a list, and the task that appends the (key, value) of each change to it."""
    received = []

    async def collect():
        async for change in changes:
            received.append((change.key, change.value))

    return received, asyncio.create_task(collect())


def lose_quorum(world):
    for machine in world.machines[1:]:
        world.crash(machine)


async def regain_quorum(world):
    for machine in world.machines[1:]:
        await world.start(machine)
    await world.until(world.is_converged, LIMIT_S, "the cluster serves again")


def test_a_watch_continues_after_an_outage():
    """Bug: it raised Unavailable after `timeout_s`, and a cache then stayed outdated."""

    async def script(world, db):
        await db.put("t", "old", 1)
        received, _ = follow(db.watch("t", with_rows=True))
        await world.until(lambda: received, LIMIT_S, "the listing")

        lose_quorum(world)
        await asyncio.sleep(OUTAGE_S)
        await regain_quorum(world)
        await db.batch([Put("t", "new", 2), Delete("t", "old")])

        await world.until(lambda: len(received) == 3, LIMIT_S, "the batch")
        assert received == [("old", 1), ("new", 2), ("old", None)]

    simulate(script)


@pytest.mark.parametrize("with_rows", [False, True])
def test_a_watch_that_begins_during_an_outage_has_the_next_write(with_rows):
    async def script(world, db):
        lose_quorum(world)
        received, _ = follow(db.watch("t", with_rows=with_rows))
        await asyncio.sleep(OUTAGE_S)

        await regain_quorum(world)
        await db.put("t", "new", 1)

        await world.until(lambda: received, LIMIT_S, "the write")
        assert received == [("new", 1)]

    simulate(script)


def test_an_outage_before_each_page_of_a_listing_loses_and_repeats_no_row(monkeypatch):
    monkeypatch.setattr(reads, "PAGE_ROWS", 2)
    rows = [(key, 1) for key in "abcde"]
    scan_count = 0

    async def fail_every_other(real, *params):
        nonlocal scan_count
        scan_count += 1
        if scan_count % 2:
            raise Unavailable("no leader")
        return await real(*params)

    async def script(world, db):
        await db.batch([Put("t", key, value) for key, value in rows])
        intercept(db, "scan", fail_every_other)

        received, _ = follow(db.watch("t", with_rows=True))

        await world.until(lambda: len(received) >= len(rows), LIMIT_S, "the listing")
        assert received == rows

    simulate(script)


def test_waiting_watches_share_one_probe_and_one_warning_a_minute(monkeypatch):
    watch_count, outage_s = 20, 150
    warnings = []
    monkeypatch.setattr("neumann.client.outages.log.warning", lambda *args: warnings.append(args))
    refused_count = 0
    is_down = True

    async def refuse_while_down(real, *params):
        nonlocal refused_count
        if is_down:
            refused_count += 1
            raise Unavailable("no leader")
        return await real(*params)

    async def script(world, db):
        nonlocal is_down
        start = await db.index()
        intercept(db, "watch", refuse_while_down)
        (_, prober), *others = [follow(db.watch("t", since=start)) for _ in range(watch_count)]

        for machine in world.machines:  # Stopped nodes cost the simulation no time.
            world.crash(machine)

        # Another watch takes over when the probing one is cancelled.
        await asyncio.sleep(outage_s / 2)
        prober.cancel()
        await asyncio.sleep(outage_s / 2)
        assert refused_count <= watch_count + outage_s  # Each fails once, and then one probe a second.
        assert len(warnings) == 1 + outage_s // 60

        is_down = False
        await form(world)
        await db.put("t", "new", 1)
        await world.until(lambda: all(received for received, _ in others), LIMIT_S, "all have the write")

    simulate(script)


@pytest.mark.parametrize("kind", [Unauthorized, TimelineChanged, WrongHistory, BackPressure, Compacted])
def test_an_outage_that_ends_in_a_lasting_error_ends_every_watch(kind):
    error = Unavailable("no leader")

    async def refuse(real, *params):
        raise error

    async def script(world, db):
        nonlocal error
        intercept(db, "watch", refuse)
        tasks = [follow(db.watch("t", since=1))[1] for _ in range(3)]
        await asyncio.sleep(OUTAGE_S)
        assert not any(task.done() for task in tasks)

        error = kind("this one lasts")
        await asyncio.wait(tasks, timeout=LIMIT_S)

        assert [type(task.exception()) for task in tasks] == [kind] * len(tasks)

    simulate(script)


def test_closing_the_store_ends_its_waiting_watches():
    async def script(world, db):
        start = await db.index()
        lose_quorum(world)
        tasks = [follow(db.watch("t", since=start))[1] for _ in range(2)]
        await asyncio.sleep(OUTAGE_S)
        assert not any(task.done() for task in tasks)

        await db.close()

        assert [type(task.exception()) for task in tasks] == [Unavailable] * len(tasks)

    simulate(script)


async def test_a_poll_that_waits_for_a_leader_leaves_its_slot_to_its_retry(tmp_path, monkeypatch):
    """Bug: in an outage, each watch took two slots, so those above half the limit ended with BackPressure."""
    lacks_leader = asyncio.Event()

    async def wait_for_leader():
        lacks_leader.set()
        await asyncio.Future()

    async with neumann.open(tmp_path, watchers_max=1) as db:
        since = await db.put("t", "old", 1)
        poll = ("t", "", since, 0.01, "")
        monkeypatch.setattr(db.node.watching._reads, "barrier", wait_for_leader)
        abandoned = asyncio.create_task(db.node.call("watch", poll))
        await lacks_leader.wait()
        monkeypatch.undo()

        retry = await db.node.call("watch", poll)

        assert not retry.changes
        abandoned.cancel()


async def test_a_watch_ends_when_the_node_in_its_process_fails(tmp_path):
    db = await neumann.open(tmp_path / "data")
    waiting = asyncio.ensure_future(anext(db.watch("t")))
    await db.put("other", "k", 1)

    shutil.rmtree(tmp_path / "data")

    with pytest.raises(NeumannError):
        await asyncio.wait_for(waiting, 60)
    with pytest.raises(NeumannError):
        await db.close()


def test_a_sync_watch_with_rows_may_begin_before_the_other_instance(tmp_path):
    peers = {name: f"127.0.0.1:{port}" for name, port in zip("ab", free_ports(2), strict=True)}

    def instance(name, **options):
        return neumann.sync.open(tmp_path / name, node_id=name, listen=peers[name], peers=peers, **options)

    with instance("a", wait_s=0, timeout_s=TIMEOUT_S) as first:
        with pytest.raises(Unavailable):  # Without a listing, a late start could miss writes.
            first.watch("t")

        with closing(first.watch("t", with_rows=True)) as changes, instance("b") as second:
            second.put("t", "new", 1)

            assert next(changes).key == "new"
