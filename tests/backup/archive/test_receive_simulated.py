"""`wal-receive` beside nodes that lack the end of the log. Bug: it reported that it was 0 entries behind.

The receiver reads the committed log from any node, and keeps reporting either a `ReceiverLag` or an
`UnknownLag`. With `once` it stops when it has caught up. The cluster is simulated (tests/sim), so sleeping
takes no real time. Each test passes a coroutine to `simulate`, which calls it with a `Scenario`.
"""

import asyncio
from functools import partial

import pytest

from neumann.backends.directory import DirectoryBackend
from neumann.backup.archive.receive import ReceiverLag, UnknownLag, receive
from neumann.backup.archive.receive_source import SourceNode
from neumann.errors import Unavailable, WrongHistory
from neumann.format.command import encode_put, pack_value
from neumann.format.status import StatusView
from tests.sim.disk import SimDisk
from tests.sim.formed import LIMIT_S, formed, write
from tests.sim.world import World


class Scenario:
    """A formed cluster, and a receiver that can reach every node. `reports` collects its lags."""

    def __init__(self, world, first_leader):
        self.world = world
        self.first_leader = first_leader
        self.followers = [machine for machine in world.machines if machine is not first_leader]
        self.reports = []
        self.net = world.network.endpoint(None, "receiver")
        self.disk = SimDisk()
        self.disk.make_dirs("/wal")

    def receive(self, once=False, addresses=None, status=None):
        """Start a receiver, and return its task. By default it tries the first leader first."""
        addresses = addresses or [machine.address for machine in (self.first_leader, *self.followers)]
        source = SourceNode(self.net.call, addresses, status=status)
        target = DirectoryBackend(self.disk, "/wal", b"12345678")
        return asyncio.create_task(receive(source, target, self.reports.append, once=once))

    async def status(self):
        return StatusView.from_json(await self.net.call(self.first_leader.address, "status", [], LIMIT_S))

    async def fill_disk(self, follower):
        """Return a commit index that this follower cannot reach, although it still hears its leader."""
        follower.is_full = True
        follower.disk.capacity_bytes = 0
        process, node = self.first_leader.running
        while not self.world.replica(follower).wal.waits_for_space:
            await process.call(node.write(encode_put("t", "filler", pack_value("x" * 4000))))
        return await self.write()

    async def roll_back(self):
        """Revert the only node to before some received writes. Return the last index of the archive."""
        self.first_leader.is_apart = True  # The world's checkers would object to the loss.
        await self.world.stop(self.first_leader)
        image = self.first_leader.disk.fork()

        await formed(self.world)
        await write(self.first_leader, range(10))
        await self.receive(once=True)

        await self.world.stop(self.first_leader)
        self.world.roll_back(self.first_leader, image)
        await formed(self.world)

        last_index = self.reports[-1].last_index
        self.reports.clear()
        return last_index

    async def isolate(self, *machines):
        """Cut these machines off from the other nodes, but not from the receiver, and wait three seconds."""
        for machine in machines:
            self.world.network.isolate(
                machine.name, [m.name for m in self.world.machines if m is not machine]
            )
        await asyncio.sleep(3)

    async def write(self):
        """Return the commit index after a new write."""
        await self.world.until(lambda: self.world.leader() is not None, LIMIT_S, "a leader")
        await write(self.world.leading(), range(1))
        return self.world.leader().raft.commit_index

    def has_received(self, index):
        """Return whether the receiver has reported a known lag at or after this index."""
        return any(isinstance(lag, ReceiverLag) and lag.last_index >= index for lag in self.reports)


@pytest.fixture
def node_count():
    return 3


@pytest.fixture
def simulate(node_count):
    """A function that runs `script(scenario)` in a simulated cluster of `node_count` nodes."""
    with World("receiver", node_count) as world:

        async def run(script):
            await script(Scenario(world, await formed(world)))

        yield lambda script: world.loop.run(run(script))


@pytest.mark.parametrize("once", [False, True])
def test_it_leaves_a_node_that_is_cut_off(simulate, once):
    async def script(scenario):
        await scenario.isolate(scenario.first_leader)
        index = await scenario.write()

        receiver = scenario.receive(once)
        await asyncio.sleep(10)

        assert scenario.has_received(index)
        assert receiver.done() == once
        receiver.cancel()

    simulate(script)


@pytest.mark.integration
def test_it_outlasts_a_lost_quorum_and_reports_no_lag_meanwhile(simulate):
    async def script(scenario):
        receiver = scenario.receive()
        await asyncio.sleep(2)

        await scenario.isolate(*scenario.followers)
        scenario.reports.clear()
        await asyncio.sleep(60)

        assert {type(lag) for lag in scenario.reports} == {UnknownLag}

        # The quorum returns.
        scenario.world.network.heal()
        index = await scenario.write()
        await asyncio.sleep(5)
        assert scenario.has_received(index)
        receiver.cancel()

    simulate(script)


def test_once_takes_what_is_committed_and_fails_without_a_leader(simulate):
    async def script(scenario):
        index = await scenario.write()
        await scenario.isolate(*scenario.followers)

        with pytest.raises(Unavailable):
            await asyncio.wait_for(scenario.receive(once=True), 20)

        assert scenario.reports[-1].last_index >= index
        assert not scenario.has_received(0)  # It never reported a known lag.

    simulate(script)


def test_once_waits_for_the_end_of_a_short_outage(simulate):
    async def script(scenario):
        index = await scenario.write()
        await scenario.isolate(*scenario.followers)

        receiver = scenario.receive(once=True)
        await asyncio.sleep(10)
        assert not receiver.done()

        scenario.world.network.heal()
        await receiver
        assert scenario.has_received(index)

    simulate(script)


@pytest.mark.parametrize("leader", ["listed", "not listed", "listed under another name"])
def test_it_leaves_a_follower_whose_disk_is_full(simulate, leader):
    async def script(scenario):
        addresses = [machine.address for machine in scenario.followers]
        if leader == "listed":
            addresses.append(scenario.first_leader.address)
        elif leader == "listed under another name":
            # The leader's own address leads nowhere, and only the alias reaches it.
            addresses.append("alias:7878")
            routes = {
                "alias:7878": scenario.first_leader.address,
                scenario.first_leader.address: "nowhere:7878",
            }
            call = scenario.net.call
            scenario.net.call = lambda address, *rest: call(routes.get(address, address), *rest)
        index = await scenario.fill_disk(scenario.followers[0])

        receiver = scenario.receive(addresses=addresses)
        await asyncio.sleep(4)

        follower = scenario.world.replica(scenario.followers[0]).raft
        assert follower.leader
        assert follower.durable_index < index
        assert scenario.has_received(index)
        receiver.cancel()

    simulate(script)


def test_an_unreachable_leader_does_not_delay_the_log_of_its_follower(simulate):
    async def script(scenario):
        await scenario.status()  # On an open connection, a request waits for its whole time limit.
        scenario.world.network.isolate("receiver", [scenario.first_leader.name])
        receiver = scenario.receive(
            addresses=[m.address for m in (*scenario.followers, scenario.first_leader)]
        )
        await scenario.world.until(lambda: scenario.reports, LIMIT_S, "the first report")

        for _ in range(3):
            await asyncio.sleep(1.1)
            index = await scenario.write()
            await scenario.world.until(partial(scenario.has_received, index), 0.8, "the write is received")

        assert {type(lag) for lag in scenario.reports} == {ReceiverLag}
        receiver.cancel()

    simulate(script)


@pytest.mark.parametrize("node_count", [1])
@pytest.mark.parametrize("has_read", [False, True])
def test_the_lag_is_unknown_while_no_node_responds(simulate, has_read):
    async def script(scenario):
        index = await scenario.write()
        receiver = scenario.receive()
        if has_read:
            await scenario.world.until(lambda: scenario.has_received(index), LIMIT_S, "the write is received")

        scenario.first_leader.process.stall()
        await asyncio.sleep(25)

        assert isinstance(scenario.reports[-1], UnknownLag)
        assert (scenario.reports[-1].last_index >= index) == has_read
        receiver.cancel()

    simulate(script)


@pytest.mark.parametrize("node_count", [1])
def test_an_archive_that_is_ahead_of_a_rolled_back_node_has_an_unknown_lag(simulate):
    async def script(scenario):
        await scenario.roll_back()

        with pytest.raises(Unavailable):
            await scenario.receive(once=True, status=await scenario.status())

        # A continuous receiver does not fail, but reports no known lag.
        scenario.reports.clear()
        receiver = scenario.receive()
        await asyncio.sleep(3)
        assert {type(lag) for lag in scenario.reports} == {UnknownLag}
        receiver.cancel()

    simulate(script)


@pytest.mark.parametrize("node_count", [1])
def test_a_rolled_back_node_is_refused_when_it_reaches_the_index_of_the_archive(simulate):
    async def script(scenario):
        last_index = await scenario.roll_back()
        # Write until the node's new log is as long as the archived one.
        while await scenario.write() < last_index:
            pass

        with pytest.raises(WrongHistory) as refusal:
            await scenario.receive(once=True)
        assert refusal.value.remedy
        assert scenario.world.leader().raft.commit_index == last_index

    simulate(script)


@pytest.mark.parametrize("is_source_behind", [False, True])
def test_once_succeeds_if_another_receiver_has_passed_its_first_status(simulate, is_source_behind):
    async def script(scenario):
        status, follower = await scenario.status(), scenario.followers[0]
        index = await (scenario.fill_disk(follower) if is_source_behind else scenario.write())
        await scenario.receive(once=True)
        scenario.reports.clear()

        await scenario.receive(once=True, addresses=[follower.address], status=status)

        assert scenario.has_received(index)
        assert scenario.reports[-1].entries == 0

    simulate(script)


def test_a_restart_without_a_quorum_is_not_taken_for_a_rollback(simulate):
    async def script(scenario):
        index = await scenario.write()
        await scenario.receive(once=True)

        # All nodes stop, and only one starts again.
        for machine in scenario.world.machines:
            machine.exit()
        await scenario.world.start(scenario.first_leader)

        with pytest.raises(Unavailable, match="no leader"):
            await scenario.receive(once=True)
        assert scenario.world.replica(scenario.first_leader).raft.commit_index < index

    simulate(script)
