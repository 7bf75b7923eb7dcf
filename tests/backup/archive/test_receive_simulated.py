"""`wal-receive` beside nodes that lack the end of the log. Bug: it reported that it was 0 entries behind."""

import asyncio
from functools import partial

import pytest

from neumann.backends.directory import DirectoryBackend
from neumann.backup.archive.receive import ReceiverLag, UnknownLag, receive
from neumann.backup.archive.receive_source import Source
from neumann.errors import Unavailable, WrongHistory
from neumann.format.command import encode_put, pack_value
from neumann.format.status import StatusView
from tests.sim.disk import SimDisk
from tests.sim.formed import LIMIT_S, formed, write
from tests.sim.world import World


class Outage:
    """A cluster, and a receiver that reaches every node and begins with the first leader."""

    def __init__(self, world, first):
        self.world = world
        self.first = first
        self.others = [machine for machine in world.machines if machine is not first]
        self.reports = []
        self.net = world.network.door(None, "receiver")
        self.disk = SimDisk()
        self.disk.make_dirs("/wal")

    def receive(self, once=False, addresses=None, status=None):
        addresses = addresses or [machine.address for machine in (self.first, *self.others)]
        source = Source(self.net.call, addresses, status=status)
        target = DirectoryBackend(self.disk, "/wal", b"12345678")
        return asyncio.create_task(receive(source, target, self.reports.append, once=once))

    async def status(self):
        return StatusView.from_json(await self.net.call(self.first.address, "status", [], LIMIT_S))

    async def fill_disk(self, follower):
        """Return a commit index that this follower cannot reach, although it still hears its leader."""
        follower.is_full = True
        follower.disk.capacity_bytes = 0
        process, node = self.first.running
        while not self.world.replica(follower).wal.waits_for_space:
            await process.call(node.write(encode_put("t", "filler", pack_value("x" * 4000))))
        return await self.write()

    async def roll_back(self):
        """Revert the only node to before some received writes. Return the last index of the archive."""
        self.first.is_apart = True  # The world's checkers would object to the loss.
        await self.world.stop(self.first)
        image = self.first.disk.fork()
        await formed(self.world)
        await write(self.first, range(10))
        await self.receive(once=True)
        await self.world.stop(self.first)
        self.world.roll_back(self.first, image)
        await formed(self.world)
        last_index = self.reports[-1].last_index
        self.reports.clear()
        return last_index

    async def isolate(self, *machines):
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
        return any(isinstance(lag, ReceiverLag) and lag.last_index >= index for lag in self.reports)


@pytest.fixture
def node_count():
    return 3


@pytest.fixture
def simulate(node_count):
    with World("receiver", node_count) as world:

        async def run(script):
            await script(Outage(world, await formed(world)))

        yield lambda script: world.loop.run(run(script))


@pytest.mark.parametrize("once", [False, True])
def test_it_leaves_a_node_that_is_cut_off(simulate, once):
    async def script(outage):
        await outage.isolate(outage.first)
        index = await outage.write()
        receiver = outage.receive(once)
        await asyncio.sleep(10)
        assert outage.has_received(index)
        assert receiver.done() == once
        receiver.cancel()

    simulate(script)


@pytest.mark.integration
def test_it_outlasts_a_lost_quorum_and_reports_no_lag_meanwhile(simulate):
    async def script(outage):
        receiver = outage.receive()
        await asyncio.sleep(2)
        await outage.isolate(*outage.others)
        outage.reports.clear()
        await asyncio.sleep(60)
        assert {type(lag) for lag in outage.reports} == {UnknownLag}
        outage.world.network.heal()
        index = await outage.write()
        await asyncio.sleep(5)
        assert outage.has_received(index)
        receiver.cancel()

    simulate(script)


def test_once_takes_what_is_committed_and_fails_without_a_leader(simulate):
    async def script(outage):
        index = await outage.write()
        await outage.isolate(*outage.others)
        with pytest.raises(Unavailable):
            await asyncio.wait_for(outage.receive(once=True), 20)
        assert outage.reports[-1].last_index >= index
        assert not outage.has_received(0)

    simulate(script)


def test_once_waits_for_the_end_of_a_short_outage(simulate):
    async def script(outage):
        index = await outage.write()
        await outage.isolate(*outage.others)
        receiver = outage.receive(once=True)
        await asyncio.sleep(10)
        assert not receiver.done()
        outage.world.network.heal()
        await receiver
        assert outage.has_received(index)

    simulate(script)


@pytest.mark.parametrize("leader", ["listed", "not listed", "listed under another name"])
def test_it_leaves_a_follower_whose_disk_is_full(simulate, leader):
    async def script(outage):
        addresses = [machine.address for machine in outage.others]
        if leader == "listed":
            addresses.append(outage.first.address)
        elif leader == "listed under another name":
            addresses.append("alias:7878")
            names = {"alias:7878": outage.first.address, outage.first.address: "nowhere:7878"}
            call = outage.net.call
            outage.net.call = lambda address, *rest: call(names.get(address, address), *rest)
        index = await outage.fill_disk(outage.others[0])
        receiver = outage.receive(addresses=addresses)
        await asyncio.sleep(4)
        follower = outage.world.replica(outage.others[0]).raft
        assert follower.leader
        assert follower.durable_index < index
        assert outage.has_received(index)
        receiver.cancel()

    simulate(script)


def test_an_unreachable_leader_does_not_delay_the_log_of_its_follower(simulate):
    async def script(outage):
        await outage.status()  # On an open connection, a request waits for its whole time limit.
        outage.world.network.isolate("receiver", [outage.first.name])
        receiver = outage.receive(addresses=[m.address for m in (*outage.others, outage.first)])
        await outage.world.until(lambda: outage.reports, LIMIT_S, "the first report")
        for _ in range(3):
            await asyncio.sleep(1.1)
            index = await outage.write()
            await outage.world.until(partial(outage.has_received, index), 0.8, "the write is received")
        assert {type(lag) for lag in outage.reports} == {ReceiverLag}
        receiver.cancel()

    simulate(script)


@pytest.mark.parametrize("node_count", [1])
@pytest.mark.parametrize("has_read", [False, True])
def test_the_lag_is_unknown_while_no_node_responds(simulate, has_read):
    async def script(outage):
        index = await outage.write()
        receiver = outage.receive()
        if has_read:
            await outage.world.until(lambda: outage.has_received(index), LIMIT_S, "the write is received")
        outage.first.process.stall()
        await asyncio.sleep(25)
        assert isinstance(outage.reports[-1], UnknownLag)
        assert (outage.reports[-1].last_index >= index) == has_read
        receiver.cancel()

    simulate(script)


@pytest.mark.parametrize("node_count", [1])
def test_an_archive_that_is_ahead_of_a_rolled_back_node_has_an_unknown_lag(simulate):
    async def script(outage):
        await outage.roll_back()
        with pytest.raises(Unavailable):
            await outage.receive(once=True, status=await outage.status())
        outage.reports.clear()
        receiver = outage.receive()
        await asyncio.sleep(3)
        assert {type(lag) for lag in outage.reports} == {UnknownLag}
        receiver.cancel()

    simulate(script)


@pytest.mark.parametrize("node_count", [1])
def test_a_rolled_back_node_is_refused_when_it_reaches_the_index_of_the_archive(simulate):
    async def script(outage):
        last_index = await outage.roll_back()
        while await outage.write() < last_index:
            pass
        with pytest.raises(WrongHistory) as refusal:
            await outage.receive(once=True)
        assert refusal.value.remedy
        assert outage.world.leader().raft.commit_index == last_index

    simulate(script)


@pytest.mark.parametrize("is_source_behind", [False, True])
def test_once_succeeds_if_another_receiver_has_passed_its_first_status(simulate, is_source_behind):
    async def script(outage):
        status, follower = await outage.status(), outage.others[0]
        index = await (outage.fill_disk(follower) if is_source_behind else outage.write())
        await outage.receive(once=True)
        outage.reports.clear()
        await outage.receive(once=True, addresses=[follower.address], status=status)
        assert outage.has_received(index)
        assert outage.reports[-1].entries == 0

    simulate(script)


def test_a_restart_without_a_quorum_is_not_taken_for_a_rollback(simulate):
    async def script(outage):
        index = await outage.write()
        await outage.receive(once=True)
        for machine in outage.world.machines:
            machine.exit()
        await outage.world.start(outage.first)
        with pytest.raises(Unavailable, match="no leader"):
            await outage.receive(once=True)
        assert outage.world.replica(outage.first).raft.commit_index < index

    simulate(script)
