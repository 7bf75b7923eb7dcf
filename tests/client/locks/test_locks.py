"""Locks with real nodes, sockets, threads and forks. test_locks_simulated.py has the races and the leases.

`db.lock(name, ttl)` holds a row in the table "locks", and renews its lease of `ttl` seconds. The leader keeps
the waiters in a line. Leaving the block raises LockLost if the lease has ended or the row was deleted.
"""

import asyncio
import signal
import subprocess
import sys
import threading
import time
from dataclasses import replace

import pytest

import neumann
import neumann.sync
from neumann.errors import BadInput, LockLost, LockTimeout, OutcomeUnknown, TooLarge
from neumann.format import command
from neumann.node.reads import lock_line
from tests.client.intercepting import notice_lock_waiter
from tests.support.cluster import ONE_LEADER, Cluster
from tests.support.nodes import config_of, one_node
from tests.support.polling import until


@pytest.fixture
def cluster(tmp_path):
    """A cluster of three server processes."""
    with Cluster(tmp_path) as running:
        running.start("--bootstrap")
        running.wait_voters(3)
        yield running


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    """The address of a single server process."""
    with Cluster(tmp_path_factory.mktemp("server"), ["n1"], ONE_LEADER) as running:
        running.start("--bootstrap")
        yield running.contact


@pytest.fixture
def endless_turns(monkeypatch):
    """Keep a node in this process from passing over a slow waiter, even if the machine stalls."""
    monkeypatch.setattr(lock_line, "ABSENT_S", 600.0)


@pytest.mark.integration
async def test_a_burst_of_waiters_is_served_in_order_with_few_entries(tmp_path, endless_turns):
    async with one_node(config_of(tmp_path)) as node, neumann.connect(node.config.node.listen) as db:
        served = []

        async def work(number):
            async with db.lock("job", ttl=600):
                served.append(number)

        index_before = await db.index()
        await asyncio.gather(*map(work, range(100)))

        assert served == list(range(100))
        assert await db.index() - index_before <= 2 * 100 + 10  # two log entries for each waiter
        assert await db.tables() == []


async def test_a_lease_that_ends_during_a_blocking_call_is_lost(tmp_path):
    async with neumann.open(str(tmp_path)) as db:
        with pytest.raises(LockLost):
            async with db.lock("job", ttl=1):
                time.sleep(1.01)


async def test_a_pause_does_not_replace_a_cancellation_and_close_completes_the_release(tmp_path):
    async with neumann.open(str(tmp_path)) as db:
        # The block is cancelled while writes are paused, so its release cannot be committed yet.
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(None) as limit, db.lock("job", ttl=600):
                await db.node.pause_writes(600)
                limit.reschedule(0)
                await asyncio.Event().wait()

        assert await db.get("locks", "job")
        await db.node.resume_writes(10)

    async with neumann.open(str(tmp_path)) as db:
        assert await db.get("locks", "job") is None


async def test_a_client_renews_and_releases_while_its_own_writes_are_stuck(tmp_path):
    async with one_node(config_of(tmp_path)) as node, neumann.connect(node.config.node.listen) as db:
        async with db.lock("job", ttl=3) as held:
            transport = (await db.transport._here().link()).transport
            transport.pause_reading()  # no response arrives, so the window of the session stays full
            writes = asyncio.gather(*(db.put("t", "k", number) for number in range(500)))

            # Wait for a renewal, which rewrites the lock's expiry record and so changes its revision.
            expiry_record = command.EXPIRY_TABLE, command.expiry_key("locks", "job")
            while (await node.get(*expiry_record))[1] == held.number:
                await asyncio.sleep(0.01)

        assert await node.get("locks", "job") is None
        transport.resume_reading()
        await writes


@pytest.mark.integration
async def test_an_embedded_store_releases_ahead_of_its_own_writes(tmp_path):
    async with neumann.open(str(tmp_path)) as db:
        changes = db.watch("locks")
        async with db.lock("job"):
            writes = asyncio.gather(*(db.put("t", "k", bytes(500_000)) for _ in range(20)))
            await asyncio.sleep(0)

        await anext(changes)  # the acquisition
        release = await anext(changes)
        assert release.is_delete
        assert release.revision < max(await writes)


@pytest.mark.release("procedures")
async def test_a_holder_outlives_a_frozen_leader_that_was_its_only_address(cluster):
    leader = cluster.leader()
    async with neumann.connect(leader.address, **cluster.access) as db:
        try:
            async with db.lock("frozen", ttl=5):
                leader.process.send(signal.SIGSTOP)
                await asyncio.sleep(5.5)  # longer than the lease
        finally:
            leader.process.send(signal.SIGCONT)
        assert await db.get("locks", "frozen") is None


# The child leaves the lock's block by exiting. The parent then checks that it still has the lock.
FORK_INSIDE_A_LOCK = """
import asyncio, os, sys
import neumann, neumann.sync

def fork():
    if not (child := os.fork()):
        sys.exit(0)
    os.waitpid(child, 0)

async def main():
    async with neumann.connect(sys.argv[1]) as db:
        try:
            async with db.lock("async", ttl=600) as held:
                fork()
                await db.batch([held.check])
        except SystemExit:  # The child has left the lock's block.
            os._exit(0)  # A forked child cannot resume any task of this loop.

if sys.argv[2] == "async":
    asyncio.run(main())
else:
    with neumann.sync.connect(sys.argv[1]) as db, db.lock("sync", ttl=600) as held:
        fork()
        db.batch([held.check])
"""


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["sync", "async"])
def test_a_forked_child_leaves_the_lock_to_its_parent(address, kind):
    subprocess.run([sys.executable, "-c", FORK_INSIDE_A_LOCK, address, kind], check=True, timeout=60)


def test_the_sync_store_keeps_the_same_rules(tmp_path):
    with neumann.sync.open(str(tmp_path)) as db:
        with db.lock("job"), pytest.raises(LockTimeout) as raised, db.lock("job", wait_s=0.1):
            pytest.fail("two holders")
        assert isinstance(raised.value, TimeoutError)

        # A lost lock raises LockLost, unless the block raises its own exception.
        with pytest.raises(LockLost), db.lock("job"):
            db.delete("locks", "job")
        with pytest.raises(ZeroDivisionError), db.lock("job"):
            db.delete("locks", "job")
            raise ZeroDivisionError


def test_an_interrupted_sync_wait_leaves_the_line(tmp_path, monkeypatch, endless_turns):
    with neumann.sync.open(str(tmp_path)) as db:
        is_waiting = notice_lock_waiter(monkeypatch)

        def interrupt():
            # Act like Ctrl-C as soon as the waiter has its place.
            is_waiting.wait()
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

        previous_handler = signal.signal(signal.SIGUSR1, signal.default_int_handler)
        thread = threading.Thread(target=interrupt)

        try:
            with db.lock("job", ttl=600):
                thread.start()
                with pytest.raises(KeyboardInterrupt), db.lock("job", ttl=600):
                    pytest.fail("two holders")
        finally:
            thread.join()
            signal.signal(signal.SIGUSR1, previous_handler)

        with db.lock("job", wait_s=60):
            pass


async def test_a_waiter_whose_connection_ends_leaves_the_line(tmp_path, endless_turns):
    async with one_node(config_of(tmp_path)) as node, neumann.connect(node.config.node.listen) as db:
        async with db.lock("job"), neumann.connect(node.config.node.listen) as dying:
            link = await dying.transport._here().link()
            waiting = link.call("turn", ("job", 7, (0, 0), 60, 0))
            await link.call("tables", (False,))  # The node has begun the earlier request too.
            link.close()
            with pytest.raises(OutcomeUnknown):
                await waiting
            await until(lambda: not node.lock_turns._lines)

        async with db.lock("job", wait_s=0):
            pass


async def test_a_released_lock_is_free_at_once_after_its_tombstone_is_flushed(tmp_path, endless_turns):
    """The leader must still see that the last holder has used its turn."""
    async with neumann.open(str(tmp_path)) as db:
        async with db.lock("job"):
            pass
        await db.compact()

        async with db.lock("job", wait_s=0):
            pass


@pytest.mark.parametrize(
    "params", [(None, 1), ((1,), 1, 0), (None, -1, 0), (None, float("nan"), 0), (None, 1, -1)]
)
async def test_an_invalid_request_for_a_turn_is_refused(tmp_path, params):
    async with neumann.open(str(tmp_path)) as db:
        with pytest.raises(BadInput):
            await db.node.call("turn", ("job", 1, *params))


@pytest.mark.parametrize("length", [2000, 100_000])
async def test_a_name_above_the_limit_on_keys_is_too_large(tmp_path, length):
    async with neumann.open(str(tmp_path)) as db:
        with pytest.raises(TooLarge):
            async with db.lock("x" * length):
                pytest.fail("the block ran")


@pytest.mark.parametrize(
    "arguments", [{"name": ""}, {"name": None}, {"name": "a\0"}, {"wait_s": -1}, {"wait_s": "1"}]
)
async def test_invalid_arguments_write_nothing(tmp_path, arguments):
    async with neumann.open(str(tmp_path)) as db:
        with pytest.raises(BadInput):
            async with db.lock(**{"name": "job", **arguments}):
                pytest.fail("the block ran")
        assert await db.tables() == []


async def test_waiters_poll_when_the_node_refuses_more_watchers(tmp_path):
    config = config_of(tmp_path)
    config = replace(config, limits=replace(config.limits, watchers_max=1))
    async with one_node(config) as node, neumann.connect(config.node.listen) as db:
        served = []

        async def work(number):
            async with db.lock("job", ttl=600):
                served.append(number)

        # Occupy the node's only slot for a watcher.
        with node.watching.calls.take():
            await asyncio.gather(*map(work, range(3)))

        assert sorted(served) == [0, 1, 2]


async def test_the_limit_on_watchers_spares_the_waiters_of_an_in_process_store(tmp_path, endless_turns):
    async with neumann.open(str(tmp_path), watchers_max=1) as db:
        served = []

        async def work(number):
            async with db.lock("job", ttl=600):
                served.append(number)

        await asyncio.gather(*map(work, range(20)))

        assert served == list(range(20))
