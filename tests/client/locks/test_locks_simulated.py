"""Locks on a simulated cluster, where virtual time makes leases and races exact.

A held lock is a row in LOCK_TABLE that expires unless its holder renews it. A waiter asks the leader for
its `turn` to write that row. Renewals and releases are sent by the transport's `commit_urgently`.

In each test, `connect()` returns a new client of any node, and `connect.world` is the cluster.
`intercept(db, name, replacement)` routes a client's calls of a transport method or an RPC method through
`replacement(real, *arguments)`.
"""

import asyncio
import functools
import hashlib
import inspect
import itertools

import pytest

from neumann.client import Store
from neumann.errors import (
    DiskFull,
    LockLost,
    LockTimeout,
    OutcomeUnknown,
    Paused,
    Unavailable,
)
from neumann.format import command
from neumann.format.command import EXPIRY_TABLE, LOCK_QUEUE_TABLE, LOCK_TABLE
from neumann.node.reads.lock_line import ABSENT_S
from tests.campaigns.transactions.client import SimClient
from tests.client.intercepting import intercept
from tests.sim.cancelling import cancel_at
from tests.sim.coordinating import SimStore
from tests.sim.keeping import form
from tests.sim.world import World

pytestmark = pytest.mark.integration

LONG_S = 600.0
"""A lease that outlasts any test."""


class Connector:
    """Creates the clients of a simulated cluster."""

    def __init__(self, world):
        self.world = world

    def __call__(self, machine=None):
        """Return a client of this machine, or of any."""
        setting = self.world._setting()
        return SimStore(setting._replace(addresses=[machine.address]) if machine else setting)


def simulated(script):
    """Turn a coroutine into a test on a new simulated cluster. Its first parameter gets `connect`."""

    def test(**parameters):
        world = World(script.__name__)

        async def main():
            await form(world)
            await script(Connector(world), **parameters)

        with world:
            world.loop.run(main(), limit_s=400)

    # pytest must see the script's name and parameters, apart from `connect`.
    functools.update_wrapper(test, script, assigned=("__name__", "__doc__"))
    signature = inspect.signature(script)
    test.__signature__ = signature.replace(parameters=list(signature.parameters.values())[1:])
    return test


def now():
    return asyncio.get_running_loop().time()


async def keys(db: Store, *tables):
    found_keys = []
    for table in tables:
        found_keys += [row.key async for row in db.scan(table)]
    return found_keys


async def leftovers(db: Store):
    """Return the keys of all remaining locks and expiry records."""
    return await keys(db, LOCK_TABLE, EXPIRY_TABLE)


async def hold(db: Store, seconds=0.0, ttl=LONG_S, served=None, label=None):
    """Acquire the lock "job", append `label` to `served`, and keep the lock for `seconds`."""
    async with db.lock("job", ttl=ttl):
        if served is not None:
            served.append(label)
        await asyncio.sleep(seconds)


async def queue_up(work):
    """Start a task, and give it time to acquire the lock or join the line."""
    task = asyncio.create_task(work)
    await asyncio.sleep(0.2)
    return task


def kill(db):
    """Make the client seem dead: from now on, its writes are never sent."""

    async def hang(*_, **__):
        await asyncio.Event().wait()

    db.transport.commit = db.transport.commit_urgently = hang


# --- order and cost ------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [5, 40])
@simulated
async def test_waiters_are_served_in_order_at_constant_cost(connect, count):
    """Bug: a holder cost four log entries, because the waiters were rows."""
    db = connect()
    served = []
    requests = []

    async def count_request(real, *arguments):
        requests.append(arguments)
        return await real(*arguments)

    index_before = await db.index()
    async with db.lock("job", ttl=LONG_S):
        waiters = []
        for number in range(count):
            waiter = connect()
            intercept(waiter, "request", count_request)
            waiters.append(await queue_up(hold(waiter, served=served, label=number)))
        requests.clear()
    await asyncio.gather(*waiters)

    assert served == list(range(count))
    assert await db.index() - index_before <= 2 * (count + 1) + 5  # The leader adds a few markers.
    assert len(requests) <= count  # Some renew their long poll.
    assert not await leftovers(db)


@simulated
async def test_a_standby_writes_nothing(connect):
    standby = connect()
    writes = []

    async def note_write(real, write):
        writes.append(write)
        return await real(write)

    intercept(standby, "commit", note_write)

    async with connect().lock("job", ttl=LONG_S):
        waiting = await queue_up(hold(standby, ttl=1))
        await asyncio.sleep(10)
        with pytest.raises(LockTimeout):
            async with standby.lock("job", wait_s=0):
                pytest.fail("two holders")
        assert not writes

    await asyncio.wait_for(waiting, 5)
    assert len(writes) == 2


@simulated
async def test_more_waiters_than_watchers_are_all_served(connect):
    """Bug: above `watchers_max`, each handover took seconds."""
    db = connect()
    served = []
    count = 20
    _, leader = connect.world.leading().running
    leader.watching.calls._limit = 2

    async with db.lock("job", ttl=LONG_S):
        waiters = [asyncio.create_task(hold(db, served=served)) for _ in range(count)]
        await asyncio.sleep(5)

    await asyncio.wait_for(asyncio.gather(*waiters), 10)
    assert len(served) == count


@simulated
async def test_a_holder_that_returns_at_once_does_not_overtake(connect):
    served = []

    async def again_and_again(label):
        db = connect()
        for _ in range(4):
            await hold(db, 0.5, served=served, label=label)

    await asyncio.gather(*[await queue_up(again_and_again(label)) for label in "abc"])

    assert "".join(served) == "abc" * 4


@simulated
async def test_an_uncontended_lock_takes_one_entry_also_after_contention(connect):
    db = connect()
    await asyncio.gather(*(hold(connect(), 0.1) for _ in range(3)))

    index_before = await db.index()
    async with db.lock("job") as held:
        assert held.number == index_before + 1
        assert (await db.get(LOCK_TABLE, "job")).revision == held.number


@simulated
async def test_a_client_of_the_previous_release_excludes_and_its_delete_admits(connect):
    """Such a client asks for no turn, and its waiters may have left rows."""
    old_client = connect()
    served = []
    prefix = hashlib.sha256(b"job").hexdigest()[:32]
    for key in (f"{prefix}/{1:020}", f"{prefix}/~"):
        await old_client.put(LOCK_QUEUE_TABLE, key, "job", expires_in=LONG_S)
    await old_client.put(LOCK_TABLE, "job", {}, if_absent=True, expires_in=LONG_S)
    waiter = await queue_up(hold(connect(), served=served))
    await asyncio.sleep(20)
    assert not served

    await old_client.delete(LOCK_TABLE, "job")
    await asyncio.wait_for(waiter, 0.5)


@simulated
async def test_a_waiter_that_loses_its_turn_to_such_a_client_stays_first(connect):
    db = connect()
    first = connect()
    served = []

    async def let_another_client_win(real, write):
        del first.transport.commit  # Only the first commit is affected.
        await db.put(LOCK_TABLE, "job", {}, if_absent=True, expires_in=2)
        return await real(write)

    intercept(first, "commit", let_another_client_win)
    async with db.lock("job", ttl=LONG_S):
        waiters = [await queue_up(hold(first, served=served, label="a"))]
        waiters.append(await queue_up(hold(connect(), served=served, label="b")))

    await asyncio.gather(*waiters)
    assert served == list("ab")


@simulated
async def test_a_release_between_two_requests_is_kept_for_the_first_waiter(connect):
    db = connect()
    first = connect()
    served = []
    others = []
    await db.put(LOCK_TABLE, "job", {})

    async def release_before_the_long_poll(real, name, ticket, place, *rest):
        if place and not others:
            await db.delete(LOCK_TABLE, "job")
            others.append(await queue_up(hold(connect(), served=served, label="b")))
        return await real(name, ticket, place, *rest)

    intercept(first, "turn", release_before_the_long_poll)
    await asyncio.wait_for(hold(first, served=served, label="a"), ABSENT_S)
    await asyncio.gather(*others)

    assert served == list("ab")


@simulated
async def test_a_request_that_is_resent_gets_its_turn_again(connect):
    db = connect()

    async def send_twice(real, *params):
        await real(*params)
        return await real(*params)

    intercept(db, "turn", send_twice)
    async with db.lock("job", wait_s=0):
        pass


@simulated
async def test_a_dead_waiter_delays_the_line_only_briefly(connect):
    """Bug: the next waiter had to wait for several seconds."""
    dead = connect()
    served = []
    async with connect().lock("job", ttl=LONG_S):
        await queue_up(hold(dead))
        waiters = [await queue_up(hold(connect(), served=served, label=label)) for label in "abc"]
        kill(dead)

    await asyncio.wait_for(asyncio.gather(*waiters), 1.0)
    assert served == list("abc")


@simulated
async def test_a_slow_waiter_is_served_under_constant_contention(connect):
    """Bug: a waiter that needed more than ABSENT_S for its write lost every turn to the next waiter."""
    slow = connect()
    served = []

    async def send_late(real, write):
        await asyncio.sleep(1.5 * ABSENT_S)
        return await real(write)

    async def again_and_again(db):
        while not served:
            await hold(db, 1.0)

    intercept(slow, "commit", send_late)
    others = [await queue_up(again_and_again(connect())) for _ in range(2)]
    await asyncio.wait_for(hold(slow, served=served), 10)
    await asyncio.gather(*others)


@simulated
async def test_waiters_keep_their_order_when_one_leaves_and_one_is_suspended(connect):
    db = connect()
    suspended = connect()
    served = []

    async def respond_late_once(real, *params):
        del suspended.transport.request
        response = await real(*params)
        await asyncio.sleep(4 * ABSENT_S)  # The leader drops this waiter.
        return response

    intercept(suspended, "turn", respond_late_once)
    async with db.lock("job", ttl=1):
        clients = {"a": suspended, "b": connect(), "c": connect(), "d": connect()}
        waiters = [await queue_up(hold(clients[label], served=served, label=label)) for label in "abcd"]
        waiters.pop(1).cancel()
        await asyncio.sleep(3)

    await asyncio.wait_for(asyncio.gather(*waiters), ABSENT_S)
    assert served == list("acd")
    assert not await leftovers(db)


@simulated
async def test_waiters_move_to_a_new_leader_with_their_places(connect):
    world = connect.world
    old_leader = world.leading()
    successor = next(machine for machine in world.machines if machine is not old_leader)
    served = []

    async with connect().lock("job", ttl=LONG_S):
        waiters = [
            await queue_up(hold(connect(machine), served=served, label=number))
            for number, machine in enumerate(world.machines * 2)
        ]
        process, node = old_leader.running
        await process.call(node.leader_transfer(successor.name))
        await asyncio.sleep(1)
        assert not node.lock_turns._lines

    await asyncio.wait_for(asyncio.gather(*waiters), ABSENT_S)
    assert served == list(range(len(waiters)))


@simulated
async def test_a_waiter_outlasts_an_outage_that_begins_late_in_its_long_poll(connect):
    """Bug: the long poll began again under the new leader, and then exceeded the client's `timeout_s`."""
    connect.world.calm()
    db = SimClient(connect.world, "waiter", timeout_s=3.0)

    async def fail_over_once(address, method, params):
        del db.send
        await asyncio.sleep(db.transport.context.poll_s + 1.5)
        raise Unavailable("no leader")

    async with connect().lock("job", ttl=LONG_S):
        waiter = await queue_up(hold(db))
        db.send = fail_over_once
        await asyncio.sleep(6)

    await asyncio.wait_for(waiter, 1)


@simulated
async def test_a_full_disk_refuses_a_newcomer_but_does_not_end_a_wait(connect):
    """Bug: when a single node stopped leading for lack of space, all of its waiters got DiskFull."""
    db = connect()

    async def refuse(real, *params):
        raise DiskFull("no space left")

    async with connect().lock("job", ttl=LONG_S):
        waiter = await queue_up(hold(db))
        intercept(db, "turn", refuse)
        with pytest.raises(DiskFull):
            await asyncio.wait_for(hold(db), 1)
        await asyncio.sleep(2)
        del db.transport.request

    await asyncio.wait_for(waiter, 5)


@simulated
async def test_a_deposed_leader_does_not_report_a_released_lock_as_held(connect):
    world = connect.world
    deposed = world.leading()
    others = [machine for machine in world.machines if machine is not deposed]
    await connect().put(LOCK_TABLE, "job", {})
    await world.until(world.is_converged, 10, "all replicas equal")
    process, node = deposed.running

    # The leader is cut off, and still believes that it leads. It cannot tell whether the lock is held.
    world.network.isolate(deposed.name, [other.name for other in others])
    with pytest.raises(Unavailable):
        await process.call(node.call("turn", ("job", 7, None, 0, 0)))


@pytest.mark.parametrize("wait_s", [0, 2.0])
@simulated
async def test_wait_s_bounds_the_wait(connect, wait_s):
    db = connect()
    async with db.lock("job", ttl=LONG_S, wait_s=wait_s):
        began_s = now()
        with pytest.raises(LockTimeout):
            async with connect().lock("job", ttl=LONG_S, wait_s=wait_s):
                pytest.fail("two holders")
        assert wait_s <= now() - began_s < wait_s + 0.5

    # The waiter has left the line.
    async with db.lock("job", wait_s=0):
        pass


# --- cancellation --------------------------------------------------------------------------------


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("ahead", [0, 1, 2])
@simulated
async def test_a_cancellation_at_any_await_leaves_nothing_behind(connect, ahead, is_late):
    """Cancel a client at its first await, then at its second, and so on until it finishes uncancelled.

    `ahead` other clients want the lock first. With `is_late`, the awaited result is already there when the
    task is cancelled.
    """
    db = connect()
    for await_number in itertools.count():
        others = [await queue_up(hold(connect(), 0.5)) for _ in range(ahead)]
        was_cancelled = await cancel_at(hold(db, 0.01), await_number, is_late=is_late)
        await asyncio.wait_for(asyncio.gather(*others), 2.0)
        await asyncio.sleep(0.3)
        assert not await leftovers(db), f"after a cancellation at await {await_number}"
        async with db.lock("job", wait_s=0):  # No turn is left open either.
            pass
        if not was_cancelled:
            break

    # The loop has really covered several awaits.
    assert await_number >= 4 + min(ahead, 1)


@simulated
async def test_an_acquisition_whose_response_is_lost_is_undone(connect):
    db = connect()
    lands_late = []

    async def lose_response(real, write):
        # Only the first commit is affected. It reaches the node half a second after it has failed here.
        del db.transport.commit
        lands_late.append(asyncio.get_running_loop().call_later(0.5, asyncio.ensure_future, real(write)))
        raise OutcomeUnknown("no response")

    intercept(db, "commit", lose_response)
    with pytest.raises(OutcomeUnknown):
        await hold(db)

    await asyncio.sleep(2)
    assert not await leftovers(db)


# --- leases --------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_replaced", [False, True])
@simulated
async def test_a_release_that_finds_the_row_gone_raises_and_spares_the_next_holder(connect, is_replaced):
    db = connect()
    with pytest.raises(LockLost):
        async with db.lock("job", ttl=LONG_S):
            await db.delete(LOCK_TABLE, "job")
            if is_replaced:
                await queue_up(hold(connect(), LONG_S))
    assert await keys(db, LOCK_TABLE) == (["job"] if is_replaced else [])


@simulated
async def test_the_exception_of_a_block_is_not_replaced(connect):
    db = connect()
    with pytest.raises(ZeroDivisionError):
        async with db.lock("job", ttl=LONG_S):
            await db.delete(LOCK_TABLE, "job")
            raise ZeroDivisionError


@simulated
async def test_a_lease_counts_from_the_request(connect):
    """A renewal's response is late, and then the holder is cut off. It must stop before another starts."""
    db = connect()
    events = []

    async def late_then_never(real, write):
        index = await real(write)
        kill(db)
        await asyncio.sleep(3)
        return index

    async def holder():
        with pytest.raises(LockLost):
            async with db.lock("job", ttl=6):
                try:
                    await asyncio.sleep(LONG_S)
                finally:
                    events.append("first stops")
        assert not asyncio.current_task().cancelling()

    intercept(db, "commit_urgently", late_then_never)
    await asyncio.gather(await queue_up(holder()), hold(connect(), served=events, label="second starts"))

    assert events == ["first stops", "second starts"]


@simulated
async def test_a_block_does_not_start_after_its_lease(connect):
    db = connect()
    served = []

    async def respond_after_the_lease(real, write):
        del db.transport.commit  # Only the first commit is affected.
        index = await real(write)
        await asyncio.sleep(5)
        return index

    intercept(db, "commit", respond_after_the_lease)
    slow = await queue_up(hold(db, ttl=2, served=served, label="slow"))
    async with connect().lock("job", ttl=LONG_S):
        await asyncio.sleep(10)
        assert not served
    await slow
    assert served == ["slow"]


def refuse_for(db, seconds):
    """Refuse this client's renewals and releases for the given time."""
    until_s = now() + seconds

    async def refuse(real, write):
        if now() < until_s:
            raise Paused("writes are paused")
        return await real(write)

    intercept(db, "commit_urgently", refuse)


@simulated
async def test_refused_renewals_cost_the_lock_only_when_the_lease_ends(connect):
    db = connect()
    async with db.lock("job", ttl=6):
        refuse_for(db, 5.5)  # ends within the lease
        await asyncio.sleep(10)

    with pytest.raises(LockLost):
        async with db.lock("job", ttl=6):
            refuse_for(db, 6.5)  # outlasts the lease
            await asyncio.sleep(10)


@simulated
async def test_a_refused_release_is_retried_and_still_reports_a_loss(connect):
    db = connect()
    # The release is refused for five seconds, and then succeeds in the background.
    async with db.lock("job", ttl=LONG_S):
        refuse_for(db, 5)
    assert await keys(db, LOCK_TABLE)
    await asyncio.wait_for(hold(connect()), 6)

    with pytest.raises(LockLost):
        async with db.lock("job", ttl=LONG_S):
            await db.delete(LOCK_TABLE, "job")
            refuse_for(db, 5)


@simulated
async def test_a_release_whose_response_is_lost_is_not_a_loss(connect):
    db = connect()

    async def lose_response(real, write: command.Command):
        await real(write)
        raise OutcomeUnknown("no response")

    async with db.lock("job", ttl=LONG_S):
        intercept(db, "commit_urgently", lose_response)
    assert not await leftovers(db)
