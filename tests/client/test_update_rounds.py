"""The first read of an `update` is stale, and yet no outcome rests on an outdated row.

In a quorum round, the leader confirms with a majority that it still leads. The cluster is simulated.
"""

import asyncio
from contextlib import suppress

import pytest

import neumann.sync
from neumann.errors import BadInput, OutcomeUnknown, Unavailable
from neumann.format.limits import VALUE_BYTES_MAX
from tests.campaigns.transactions import scenario
from tests.campaigns.transactions.client import SimClient
from tests.sim.keeping import form
from tests.sim.world import World


class Routed(SimClient):
    """A client that sends its stale gets to `stale_from`, and all else to `others_to`, if those are set."""

    stale_from = others_to = ""

    async def send(self, address, method, params):
        is_stale_get = method == "get" and params[-1]
        return await super().send(
            (self.stale_from if is_stale_get else self.others_to) or address, method, params
        )


def simulate(script):
    """Run `script(world, db)` on a new cluster, in which each node has the row t/k with the value 1."""

    async def run():
        await form(world)
        world.calm()
        db = Routed(world, "client", timeout_s=20.0)
        await db.put("t", "k", 1)
        await world.until(world.is_converged, 5.0, "all replicas equal")
        await script(world, db)

    world = World("update", configure=scenario.configure)
    with world:
        world.loop.run(run(), 60.0)


async def depose_leader(world, db):
    """Cut the leader off, and let the client's stale gets still go to it. Return a second client."""
    old = world.leading()
    world.network.isolate(old.name, [machine.name for machine in world.machines if machine is not old])
    await world.until(lambda: world.leader() and world.leading() is not old, 20.0, "a new leader")
    db.stale_from, db.others_to = old.address, world.leading().address

    other = Routed(world, "other", timeout_s=20.0)
    other.others_to = db.others_to
    return other


def test_an_update_and_an_increment_need_no_round_besides_their_write():
    async def script(world, db):
        reader = world.leader().reader
        rounds_before = reader._token  # The leader numbers its rounds.

        assert await db.update("t", "k", lambda count: count + 1) == 2
        assert await db.increment("t", "k") == 3
        assert [await db.increment("t", "new", expires_in=60) for _ in range(2)] == [1, 2]

        assert reader._token == rounds_before

    simulate(script)


@pytest.mark.parametrize(
    "of_outdated",
    [
        pytest.param(lambda: 7, id="another value"),
        pytest.param(lambda: 1, id="the same value"),
        pytest.param(lambda: 1 / 0, id="an exception"),
        pytest.param(lambda: None, id="no value"),
        pytest.param(lambda: bytes(VALUE_BYTES_MAX // 2), id="a value that the node refuses"),
    ],
)
def test_what_the_function_makes_of_the_row_of_a_deposed_leader_does_not_count(of_outdated):
    async def script(world, db):
        other = await depose_leader(world, db)
        await other.put("t", "k", 100)
        seen = []

        def change(count):
            seen.append(count)
            return of_outdated() if count == 1 else count + 1

        assert await db.update("t", "k", change) == 101
        assert seen == [1, 100]

    simulate(script)


def test_a_row_that_a_deposed_leader_lacks_is_not_refused_as_missing():
    async def script(world, db):
        other = await depose_leader(world, db)
        await other.put("t", "new", 1)

        assert await db.update("t", "new", lambda count: (count or 0) + 1, keep_expiry=True) == 2

    simulate(script)


def test_an_expiry_that_a_deposed_leader_lacks_is_kept():
    async def script(world, db):
        revision = (await db.get("t", "k")).revision
        other = await depose_leader(world, db)
        await other.batch([neumann.Extend("t", "k", revision, 5.0)])

        # Like a real client after a conflict, it then reads everything from one node.
        def count_and_move(count):
            db.stale_from = db.others_to
            return count + 1

        assert await db.update("t", "k", count_and_move, keep_expiry=True) == 2
        await asyncio.sleep(10)
        assert await db.get("t", "k") is None

    simulate(script)


def test_an_error_about_the_current_row_is_raised_after_one_call():
    async def script(world, db):
        seen = []

        with pytest.raises(BadInput):
            await db.update("t", "k", seen.append)
        with pytest.raises(ZeroDivisionError):
            await db.update("t", "k", lambda count: seen.append(count) or 1 / 0)

        assert seen == [1, 1]

    simulate(script)


def test_updates_in_a_row_through_a_follower_waste_no_write():
    """A follower relays the response to a write before it has applied that write."""

    async def script(world, db):
        follower = next(machine for machine in world.machines if machine is not world.leading())
        db.stale_from = db.others_to = follower.address
        seen = []

        for _ in range(5):
            await db.update("t", "k", lambda count: seen.append(count) or count + 1)

        assert seen == [1, 2, 3, 4, 5]

    simulate(script)


@pytest.mark.parametrize(
    ("write", "value"),
    [
        pytest.param(lambda db: db.put("t", "k", 2), 2, id="put"),
        pytest.param(lambda db: db.delete("t", "k"), None, id="delete"),
        pytest.param(
            lambda db: db.batch([neumann.Put("t", "j", 0), neumann.Put("t", "k", 2)]), 2, id="batch"
        ),
        pytest.param(lambda db: db.transact(lambda tx: tx.increment("t", "k")), 2, id="transaction"),
    ],
)
def test_the_function_gets_what_its_store_has_just_written_through_a_follower(write, value):
    async def script(world, db):
        follower = next(machine for machine in world.machines if machine is not world.leading())
        db.stale_from = db.others_to = follower.address
        seen = []

        await write(db)
        await db.update("t", "k", lambda old: seen.append(old) or "new")

        assert seen == [value]

    simulate(script)


@pytest.mark.integration
def test_once_a_write_has_met_an_outage_an_update_sends_none_until_the_quorum_is_back():
    """A node without a leader holds a write for longer than the client waits, which leaves it in doubt."""

    async def script(world, db):
        alone = next(machine for machine in world.machines if machine is not world.leading())
        world.network.isolate(alone.name, [each.name for each in world.machines if each is not alone])
        db.stale_from = db.others_to = alone.address
        with suppress(OutcomeUnknown, Unavailable):
            await db.put("t", "other", 1)

        with pytest.raises(Unavailable):
            await db.increment("t", "k")

        db.stale_from = db.others_to = world.leading().address
        assert await db.increment("t", "k") == 2
        rounds_before = world.leader().reader._token
        assert await db.increment("t", "k") == 3
        assert world.leader().reader._token == rounds_before

    simulate(script)


def test_the_sync_store_also_discards_an_exception_about_an_outdated_row(tmp_path):
    with neumann.sync.open(tmp_path) as db:
        db.put("t", "k", 1)

        def change(count):
            if count == 1:
                db.put("t", "k", 100)
                raise LookupError
            return count + 1

        assert db.update("t", "k", change) == 101
