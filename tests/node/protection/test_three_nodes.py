"""The guards on backups hold in a cluster of three, also under its next leader.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory.
"""

import asyncio
import fnmatch
import re
from dataclasses import replace

import pytest

from neumann.backup.files import retire, writer_record
from neumann.backup.listing import list_repository
from neumann.backup.retention.policy import Keep
from neumann.env.files import read_file, write_durable
from neumann.env.interfaces import CommandEnd
from neumann.errors import RefusedByState
from neumann.format import names
from neumann.node.protection import repository_watch
from tests.campaigns.instances.blocking import in_worker, pause
from tests.campaigns.protection.world import Host
from tests.node.protection.simulated import simulated, start_second_instance
from tests.sim.disk import SimDisk
from tests.support.memory_backend import FILE_SYSTEM
from tests.support.polling import until

pytestmark = pytest.mark.integration

DIRECTORY = "/mnt/backup"
"""Where the archive_command copies to."""
INTERVAL_S = 20
"""How often a node checks that directory in these tests, instead of every five minutes."""


async def change_leader(cluster):
    """Let the leader crash, and start it again once another node leads."""
    world = cluster.world
    old = world.leader()
    old.crash(loses_power=False)
    await until(world.leader, "another node leads")
    await old.boot()
    await asyncio.sleep(3)


def timeline_of(host):
    return str(host.node.replica.identity.timeline)


def commands_in(text):
    return re.findall(r"neumann-admin ([a-z-]+)", text)


# --- the directory of a `cp` ---------------------------------------------------------------------


@pytest.fixture
def short_interval(monkeypatch):
    monkeypatch.setattr(repository_watch, "_INTERVAL_S", INTERVAL_S)


class CopyingHost(Host):
    """A host on which DIRECTORY is on its own disk, unless the world's repository has that location."""

    def env(self, process):
        async def run_command(command, directory, timeout_s):
            match command.split():
                case "cp", source, target:
                    self.copy(source, target)
                    status = 0
                case "sync", *_:
                    status = 0
                case "ls", "-d", pattern:
                    folder, _, name_pattern = pattern.rpartition("/")
                    status = 0 if fnmatch.filter(env.backends.list(folder), name_pattern) else 2
                case "test", "-f", path:
                    status = 0 if env.backends.exists(path) else 1
                case _:
                    status = 10  # The script of DirectoryWatch has found no obstacle.
            return CommandEnd("exit" if status else "ok", status, "")

        env = super().env(process)
        return replace(env, run_command=run_command)

    def copy(self, source, target):
        data = read_file(self.disk, source)
        if self.world.location == DIRECTORY:
            self.world.storage.objects[target.removeprefix(f"{DIRECTORY}/")] = data
        else:
            self.disk.make_dirs(target.rpartition("/")[0])
            write_durable(self.disk, target, data)

    def copy_snapshot(self, snapshot_id):
        source = f"{self.node.paths.snapshots}/{snapshot_id}"
        for name in self.disk.list(source):
            self.copy(f"{source}/{name}", f"{DIRECTORY}/{names.SNAPSHOTS}/{snapshot_id}/{name}")


async def start_copying(cluster, *, is_shared):
    """Start three nodes that archive with `cp`, and have no [backup] repo. Each copies a snapshot."""
    world = cluster.world
    configs = [host.config for host in cluster.create_hosts(FILE_SYSTEM, nodes=3, protect="", repo="")]
    if is_shared:
        world.storages[DIRECTORY] = world.storage
        world.location = DIRECTORY

    command = f"cp %p {DIRECTORY}/wal/%f"
    world.hosts = [
        CopyingHost(world, world.network, replace(config, wal=replace(config.wal, archive_command=command)))
        for config in configs
    ]
    await asyncio.gather(*(host.boot() for host in world.hosts))
    await asyncio.sleep(15)
    await cluster.segments(1)

    snapshot = await cluster.call("snapshot")
    await cluster.call("archive_flush")
    await asyncio.sleep(5)
    for host in world.hosts:
        host.copy_snapshot(snapshot["id"])


@pytest.mark.usefixtures("short_interval")
@pytest.mark.parametrize("is_idle", [False, True], ids=["writing", "idle"])
@simulated
async def test_a_wiped_directory_is_reported_by_a_leader_that_had_never_led(cluster, is_idle):
    """Bug: only a leader noted that the directory was a repository, so the next one reported SAFE."""
    await start_copying(cluster, is_shared=True)
    if is_idle:
        await asyncio.sleep(INTERVAL_S + 5)  # No archived file prompts a look.
    else:
        await cluster.segments(1)
    assert (await cluster.request_status()).verdict == "SAFE"

    cluster.world.storage.objects.clear()
    await change_leader(cluster)
    await cluster.segments(1)

    status = await cluster.request_status()
    assert status.verdict == "DEGRADED"
    assert "backup" in commands_in(status.remedy)


@pytest.mark.usefixtures("short_interval")
@simulated
async def test_a_directory_on_each_nodes_own_disk_raises_no_alarm_under_the_next_leader(cluster):
    """A follower's directory has a snapshot of the newest state, which is restorable, but gets no log."""
    await start_copying(cluster, is_shared=False)
    await asyncio.sleep(INTERVAL_S + 5)  # Each follower checks its directory.
    await cluster.segments(1)

    await change_leader(cluster)
    await cluster.segments(1)

    assert (await cluster.request_status()).verdict == "SAFE"


# --- conflicts and retirement --------------------------------------------------------------------


async def start_other_side(cluster):
    """Restore `latest` on a node that cannot reach the cluster, and let both sides write. Return its host."""
    world = cluster.world
    await cluster.segments(1)
    disk = SimDisk()
    world.restore(disk, world.hosts[0].config)
    other = await start_second_instance(world, disk)

    await world.write(other)
    await cluster.segments(1)
    return other


@pytest.fixture
def retire_in_virtual_time(monkeypatch):
    """An async function that retires a timeline, as an operator without a configured node does."""
    monkeypatch.setattr(retire, "sleep", pause)
    monkeypatch.setattr(writer_record, "sleep", pause)

    async def run(world, timeline, confirm=None):
        _, repository = world.open_as_operator()
        now_ns = world.clock.wall_ns()
        operator = world.loop.process("operator")
        await in_worker(operator, lambda: retire.retire(repository, [timeline], now_ns, confirm=confirm))

    return run


@simulated
async def test_a_cluster_in_a_conflict_is_told_only_to_compare_the_sides(cluster):
    """Bug: after a site failover, the old cluster printed the command that retires running production."""
    await cluster.start(nodes=3)
    production = await start_other_side(cluster)
    sides = {timeline_of(production), timeline_of(cluster.world.leader())}

    for _ in range(2):
        status = await cluster.request_status()
        [conflict] = [problem for problem in status.problems if problem.step == "timeline"]
        assert commands_in(conflict.remedy) == ["diff", "diff"]
        assert set(re.findall(r"--timeline (\S+)", conflict.remedy)) == sides
        assert "timeline-retire" not in str(await cluster.call("status"))
        await change_leader(cluster)

    listing = list_repository(cluster.repository(), Keep(), cluster.world.clock.wall_ns())
    assert commands_in(listing.expiry.held) == ["diff", "diff"]


@simulated
async def test_a_busy_cluster_is_retired_only_once_it_has_stopped(cluster, retire_in_virtual_time):
    """Bug: a staging node's printed command retired production, whose log was growing."""
    world = cluster.world
    await cluster.start(nodes=3)
    await start_other_side(cluster)
    timeline = timeline_of(world.leader())

    # The log ends with a sealed segment, and grows only after an election.
    await world.write()
    await cluster.call("archive_flush")
    retiring = asyncio.create_task(retire_in_virtual_time(world, timeline))
    await asyncio.sleep(1)
    await change_leader(cluster)
    await world.write()
    with pytest.raises(RefusedByState, match="growing"):
        await retiring
    assert not cluster.keys(".retired")

    await world.write()
    for host in world.hosts:
        host.crash(loses_power=True)
    await retire_in_virtual_time(world, timeline)
    assert cluster.keys(".retired")


@simulated
async def test_a_cluster_that_writes_during_the_confirmation_is_not_retired(cluster, retire_in_virtual_time):
    world = cluster.world
    await cluster.start(nodes=3)
    await start_other_side(cluster)
    await asyncio.sleep(20)

    timeline = timeline_of(world.leader())
    retiring = asyncio.create_task(retire_in_virtual_time(world, timeline, confirm=lambda _: pause(30)))
    await asyncio.sleep(15)
    await world.write()

    with pytest.raises(RefusedByState, match="growing"):
        await retiring
    assert not cluster.keys(".retired")


@simulated
async def test_a_mistaken_retirement_of_an_idle_cluster_is_undone_by_the_first_printed_command(
    cluster, retire_in_virtual_time
):
    world = cluster.world
    await cluster.start(nodes=3)
    await cluster.disaster()  # The only timeline could not be retired, so begin a second one.
    await cluster.until_safe()
    await cluster.segments(1)
    await asyncio.sleep(20)
    timeline = timeline_of(world.leader())

    await retire_in_virtual_time(world, timeline)
    await change_leader(cluster)

    [first_command, *_] = re.findall(r"neumann-admin [^;]*", (await cluster.request_status()).remedy)
    assert re.fullmatch(rf"neumann-admin timeline-retire .*--undo {timeline}", first_command)
    retire.reinstate(cluster.repository(), [timeline])
    await cluster.assert_recovers()
    assert cluster.is_uploaded()


# --- the size of the repository ------------------------------------------------------------------


async def back_up(cluster):
    host = cluster.world.leader()
    await host.process.call(host.node.admin.run("backup_now", wait=True, timeout_s=600.0))


@simulated
async def test_the_size_counts_a_table_file_once_that_the_backups_of_two_leaders_share(cluster):
    storage = await cluster.start(nodes=3)
    await cluster.world.write_large(10_000)
    await back_up(cluster)
    await change_leader(cluster)
    await cluster.world.write()
    await back_up(cluster)

    listing = list_repository(cluster.repository(), Keep(), cluster.world.clock.wall_ns())

    sizes = {key: len(data) for key, data in storage.objects.items()}
    log_bytes = sum(size for key, size in sizes.items() if key.startswith("wal/"))
    backup_bytes = sum(size for key, size in sizes.items() if key.startswith(("snapshots/", "tables/")))
    assert listing.bytes == log_bytes + backup_bytes
    assert backup_bytes < sum(backup.bytes for backup in listing.backups), "the backups share no file"
