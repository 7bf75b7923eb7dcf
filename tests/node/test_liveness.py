"""Regression tests for faults that kept a cluster from serving, or that its status reported wrongly.

Each test gives `run` a script for a simulated cluster (`World`), in which sleeps take virtual time.

- `Service(world, sync_s).demand(machines)` writes and reads through the nodes, and fails unless these
  machines serve in time. Its limits grow with `sync_s`, the duration of a disk sync.
- `node.serving()` returns (whether the node serves, the reason if it does not, the remedy).
- `network.firewalls` holds the pairs (source, target) for which the source cannot open a connection.
- `network.stale_names` makes one address resolve to another, like an outdated DNS record.
"""

import asyncio
from dataclasses import replace

import pytest

from neumann.errors import BackPressure, DiskFull
from neumann.format.names import parse_snapshot
from tests.sim import liveness
from tests.sim.formed import write
from tests.sim.keeping import form, watch
from tests.sim.service import Service
from tests.sim.world import World

pytestmark = pytest.mark.integration

LIMIT_S = 20.0


def run(script):
    """Run `script(world, leader, follower, other)` on the three machines of a cluster that serves."""

    async def main():
        leader = await form(world)
        await Service(world).demand(world.machines)
        await script(world, leader, *(machine for machine in world.machines if machine is not leader))

    with World("lasting", configure=liveness.configure) as world:
        world.loop.run(main(), 600.0)


async def status_of(machine):
    process, node = machine.running
    return await process.call(node.status())


def serves(machine):
    is_serving, _, _ = machine.node.serving()
    return is_serving


def remedy_of(machine):
    _, _, remedy = machine.node.serving()
    return remedy


async def problem_kinds(machine):
    """Return the kind (`step`) of each problem in the status of this machine's node."""
    return [problem["step"] for problem in (await status_of(machine))["problems"]]


@pytest.mark.parametrize("sync_s", [0.3, 1.0])
def test_slow_disks_elect_a_leader_and_the_next_failover_is_fast_again(sync_s):
    async def script(world, leader, follower, other):
        # The followers elect a leader although their disks are slow.
        follower.pace.sync_s = other.pace.sync_s = sync_s
        world.crash(leader)
        await world.until(lambda: "election_timeout_ms" in remedy_of(follower), LIMIT_S, "syncs are named")
        await Service(world, sync_s).demand([follower, other])

        # The disks become fast again, and the crashed node returns.
        follower.pace.sync_s = other.pace.sync_s = 0.0
        await world.start(leader)
        await Service(world).demand(world.machines)

        # After the next crash, a follower notices the loss within the ordinary election timeout.
        survivor = follower if world.leading() is other else other
        world.crash(world.leading())
        await world.until(
            lambda: not survivor.node.replica.raft.leader or world.leader(), 1.1, "it times out"
        )

    run(script)


def test_a_leader_that_was_elected_on_slow_disks_stays_through_seals_and_snapshots():
    async def script(world, leader, follower, other):
        follower.pace.sync_s = other.pace.sync_s = 1.0
        world.crash(leader)
        await Service(world, 1.0).demand([follower, other])

        term = world.leader().raft.term
        process, node = world.leading().running
        for _ in range(3):
            await Service(world, 1.0).demand([follower, other])
            await process.call(node.snapshot(timeout_s=200))

        assert world.leader().raft.term == term

    run(script)


def test_names_that_were_stale_for_a_while_leave_no_wrong_connection():
    async def script(world, *machines):
        # Each address resolves to the next machine, and all connections have to be opened again.
        addresses = [machine.address for machine in machines]
        world.network.stale_names.update(zip(addresses, addresses[1:] + addresses[:1], strict=True))
        for address in addresses:
            world.network.reset(address)
        await asyncio.sleep(6)

        world.network.stale_names.clear()
        await Service(world).demand(machines)

    run(script)


def test_the_name_of_a_lost_node_that_leads_to_a_live_one_does_not_divert_its_replies():
    async def script(world, leader, follower, other):
        world.crash(other)
        world.network.stale_names[other.address] = follower.address

        await world.stop(leader)
        await world.start(leader)

        await Service(world).demand([leader, follower])

    run(script)


@pytest.mark.parametrize("remedy", ["open the port", "stop"])
def test_a_leader_behind_a_firewall_names_its_port_and_keeps_leading(remedy):
    async def script(world, leader, *followers):
        term = world.leader().raft.term
        world.network.firewalls.update((follower.name, leader.name) for follower in followers)
        await asyncio.sleep(10)

        # The leader keeps its term, and both sides report the port that cannot be reached.
        status = await status_of(leader)
        assert (status["verdict"], status["term"]) == ("DEGRADED", term)
        assert await problem_kinds(leader) == ["leader-port", "leader-port"]
        for follower in followers:
            assert follower.name in status["reason"]
            assert leader.address in status["reason"]
            assert not serves(follower)
            assert leader.address in (await status_of(follower))["reason"]

        # Either remedy lets the followers serve again.
        if remedy == "stop":
            await world.stop(leader)
        else:
            world.network.heal()
        await asyncio.sleep(6)
        assert all(serves(follower) for follower in followers)
        assert await problem_kinds(followers[0]) == (["contact"] if remedy == "stop" else [])

    run(script)


def test_no_remedy_stops_the_leader_of_the_last_quorum():
    async def script(world, leader, follower, other):
        world.crash(other)
        world.network.firewalls.add((follower.name, leader.name))

        await Service(world).demand([leader])
        assert await problem_kinds(leader) == ["contact", "leader-port"]

    run(script)


def test_no_remedy_restarts_a_follower_of_the_last_quorum():
    async def script(world, leader, follower, other):
        # The follower's background jobs hang, so it never finishes the flush for the snapshot.
        follower.node.env.jobs.run = lambda *job, **options: asyncio.Event().wait()
        await write(leader, range(1))
        await leader.process.call(leader.node.snapshot())

        world.crash(other)
        await asyncio.sleep(25)

        status = await status_of(leader)
        assert [problem["step"] for problem in status["problems"]] == ["contact", "flush"]
        assert not Service(world).bad_advice(status, leader, [leader, follower])

    run(script)


@pytest.mark.parametrize("step", ["leader-port", "disk-space"])
def test_the_problem_of_a_follower_leaves_the_status_when_it_dies(step):
    async def script(world, leader, follower, other):
        if step == "leader-port":
            world.network.firewalls.add((follower.name, leader.name))
        else:
            follower.disk.capacity_bytes = follower.disk.used_bytes() + 60 * 1024  # The reserve is 64 KiB.
        await asyncio.sleep(10)
        assert await problem_kinds(leader) == [step]

        world.crash(follower)
        await Service(world).demand([leader, other])
        assert await problem_kinds(leader) == ["contact"]

    run(script)


@pytest.mark.parametrize("starts", [1, 2])
def test_a_follower_on_an_old_image_is_reported_and_rejoin_repairs_it(starts):
    async def script(world, leader, follower, other):
        # The follower ran `starts` times after the image of its disk was taken, and now runs from the image.
        await liveness.revert_to_image(world, follower, starts)
        await asyncio.sleep(6)
        assert await problem_kinds(leader) == ["rollback"]
        assert not serves(follower)

        # A simulated operator runs the commands that the status advises.
        watch(liveness.follow_remedies(world))
        await Service(world).demand(world.machines)
        await world.until(world.is_formed, LIMIT_S, "it votes again")

        assert await problem_kinds(leader) == []
        assert serves(follower)

    run(script)


def test_a_learner_that_is_down_is_not_safe():
    async def script():
        for machine in world.machines:
            await world.start(machine)
        await Service(world).demand(world.machines)
        (learner_name,) = world.leader().raft.configuration.learners
        assert await problem_kinds(world.leading()) == []

        world.crash(next(machine for machine in world.machines if machine.name == learner_name))
        await asyncio.sleep(3)
        assert await problem_kinds(world.leading()) == ["contact"]

    with World("learner", node_count=4, configure=liveness.configure) as world:
        world.loop.run(script())


@pytest.mark.parametrize("is_leader_full", [True, False])
def test_a_lower_reserve_takes_effect_without_a_restart(is_leader_full):
    def set_reserve(machine, free_bytes_min):
        store = replace(machine.config.store, disk_free_bytes_min=free_bytes_min)
        machine.process.run(machine.node.take_config, replace(machine.config, store=store))

    async def script(world, leader, *followers):
        # The reserve of 2 MB exceeds the 1 MB that is free, so writes are refused.
        for machine in world.machines if is_leader_full else followers:
            machine.disk.capacity_bytes = machine.disk.used_bytes() + 1_000_000
        for machine in world.machines:
            set_reserve(machine, 2_000_000)
        await asyncio.sleep(2)
        with pytest.raises(DiskFull) as refused:
            await write(leader, range(1))
        assert "disk_free_bytes_min" in refused.value.remedy

        # With a smaller reserve they succeed.
        for machine in world.machines:
            set_reserve(machine, 1000)
        await write(leader, range(1))

    run(script)


def test_a_snapshot_and_the_log_after_it_stay_while_a_peer_fetches_it():
    async def script(world, leader, *followers):
        # The leader takes snapshots often, and keeps neither old snapshots nor old log.
        process, node = leader.running
        eager = {"interval_entries": 10, "publish_interval_s": 0, "keep_age_min_s": 0, "keep_hourly_days": 0}
        snapshot = replace(node.config.snapshot, **eager)
        wal = replace(node.config.wal, retain_entries=0)
        process.run(node.take_config, replace(node.config, snapshot=snapshot, wal=wal))
        await Service(world).demand(world.machines)

        # Read one byte of a snapshot again and again, as a slow peer does, while writes continue.
        described = await process.call(node.call("snapshot.describe", ("",)))
        first_table = described["tables"][0][0] + ".table"
        read_params = described["id"], first_table, 0, 1
        for _ in range(3):
            assert await process.call(node.call("snapshot.read", read_params))
            await Service(world).demand(world.machines)
        index, _ = parse_snapshot(described["id"])
        assert node.replica.wal.base.index <= index

        # A minute after the last read, the snapshot and its log are deleted.
        await asyncio.sleep(61)
        await Service(world).demand(world.machines)
        assert described["id"] not in leader.disk.list(leader.paths.snapshots)
        assert node.replica.wal.base.index > index

    run(script)


@pytest.mark.parametrize("fault", ["small disk", "corrupt source"])
def test_fetching_the_same_bytes_again_is_not_progress(fault):
    def progress_counts(*machines):
        return [machine.node.life_cycle.peer_watch.who()["progress"] for machine in machines]

    async def script(world, leader, follower, other):
        # The follower has an empty disk, and either cannot store a table file or gets only corrupt copies.
        snapshot = await leader.process.call(leader.node.snapshot())
        world.wipe(follower)
        if fault == "small disk":
            follower.disk.fails_with_enospc = lambda change: (
                change.what == "write" and ".table" in change.path
            )
        else:
            for machine in (leader, other):
                directory = f"{machine.paths.snapshots}/{snapshot['id']}"
                name = next(name for name in machine.disk.list(directory) if name.endswith(".table"))
                machine.flip_bit(f"{directory}/{name}", "table", 100, 0)

        # It keeps retrying, but the progress that the nodes report stays the same.
        await world.start(follower)
        await asyncio.sleep(10)
        before = progress_counts(leader, follower)
        await asyncio.sleep(5)
        assert any(before)
        assert progress_counts(leader, follower) == before
        assert follower.node.replica is None
        assert remedy_of(follower)

    run(script)


@pytest.mark.parametrize("fault", ["slow successors", "a voter that it never heard"])
def test_a_leader_with_a_full_disk_is_replaced(fault):
    async def script(world, leader, follower, other):
        if fault == "slow successors":
            follower.pace.sync_s = other.pace.sync_s = 1.0
        else:
            # Make `leader` lead again while it is cut off from one voter.
            await world.stop(leader)
            await Service(world).demand([follower, other])
            process, node = world.leading().running
            world.network.isolate(leader.name, [follower.name if node is other.node else other.name])
            await world.start(leader)
            await Service(world).demand(world.machines)
            await process.call(node.leader_transfer(leader.name))

        # Its disk fills up, and stays below the reserve of 64 KiB.
        leader.is_full = True
        leader.disk.capacity_bytes = leader.disk.used_bytes() + 40 * 1024
        free_bytes = leader.disk.free_bytes  # Another program takes whatever the node frees.
        leader.disk.free_bytes = lambda path: min(free_bytes(path), 40 * 1024)

        await asyncio.sleep(2)
        await Service(world, follower.pace.sync_s).demand([follower, other])
        assert world.leading() is not leader

    run(script)


def test_a_node_that_cannot_join_names_the_cause_during_each_attempt():
    async def script(world, leader, follower, other):
        world.wipe(follower)
        world.network.firewalls.add((follower.name, leader.name))
        await world.start(follower)

        await asyncio.sleep(5)
        for _ in range(20):
            await asyncio.sleep(0.3)
            assert leader.address in (await status_of(follower))["remedy"]

    run(script)


def test_a_follower_that_cannot_dial_its_leader_gets_the_snapshot_from_another_member():
    async def script(world, leader, follower, other):
        # The leader drops the log that the stopped follower needs.
        process, node = leader.running
        process.run(node.take_config, replace(node.config, wal=replace(node.config.wal, retain_entries=0)))
        await world.stop(follower)
        for _ in range(3):
            await write(leader, range(5))
            await process.call(node.snapshot())
            await asyncio.sleep(1)

        world.network.firewalls.add((follower.name, leader.name))
        await world.start(follower)

        await world.until(world.is_converged, LIMIT_S, "it has caught up")
        assert world.counts["installed"] == 1

    run(script)


def test_an_outdated_name_in_peers_does_not_cut_off_the_member_at_its_address():
    async def script(world, leader, follower, other):
        process, node = leader.running
        peers = {**node.config.node.peers, "retired": follower.address}
        process.run(node.take_config, replace(node.config, node=replace(node.config.node, peers=peers)))

        for _ in range(50):
            await asyncio.sleep(0.2)
            assert follower.node.replica.raft.leader == leader.name

    run(script)


def test_a_leader_that_refuses_polls_under_load_has_no_closed_port():
    async def refuse(method, params):
        raise BackPressure("too many requests of this connection")

    async def script(world, leader, *followers):
        world.network.listener(leader.address).serve = refuse
        await asyncio.sleep(10)

        assert await problem_kinds(leader) == []
        assert all(serves(follower) for follower in followers)

    run(script)
