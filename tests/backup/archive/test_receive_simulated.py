"""`wal-receive` beside nodes that have no leader. Bug: it reported that it was 0 entries behind."""

import asyncio

import pytest

from neumann.backends.directory import DirectoryBackend
from neumann.backup.archive.receive import ReceiverLag, UnknownLag, receive
from neumann.backup.archive.receive_source import Source
from neumann.errors import Unavailable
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

    def receive(self, once=False):
        disk = SimDisk()
        disk.make_dirs("/wal")
        net = self.world.network.door(None, "receiver")
        source = Source(net.call, [machine.address for machine in (self.first, *self.others)])
        target = DirectoryBackend(disk, "/wal", b"12345678")
        return asyncio.create_task(receive(source, target, self.reports.append, once=once))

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
def simulate():
    with World("receiver") as world:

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
        assert outage.has_received(index) and receiver.done() == once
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
        assert outage.reports[-1].last_index >= index and not outage.has_received(0)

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
