"""A leader with an archive_command checks `[backup] repo`, and reports a gap until a backup has closed it.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory. The
node's archive_command copies into that repository.
"""

import asyncio
import gzip
from dataclasses import replace

import pytest

from neumann.backup import upload
from neumann.env.files import read_file, write_durable
from neumann.env.interfaces import CommandEnd
from neumann.errors import BadInput
from neumann.format import names
from neumann.format.node_files import encode_note
from neumann.node.protection.helper_jobs import _Folder
from tests.campaigns.protection.world import Host
from tests.node.protection.simulated import simulated
from tests.support.polling import until

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("slow_timers")]

COMMAND = "ship %p %f"
INTERVAL_S = 310
"""Within this time, the leader checks the repository without being asked."""


class ShippingHost(Host):
    """A host on which COMMAND copies a file to wal/ in the repository."""

    def env(self, process):
        async def ship(command, directory, timeout_s):
            if command != "sync":  # It follows a script, whose copy may be on a local disk.
                _, path, name = command.split()
                self.world.storage.objects[f"{names.WAL}/{name}"] = read_file(self.disk, path)
            return CommandEnd("ok", 0, "")

        return replace(super().env(process), run_command=ship)


async def start(cluster, *, has_repo=True, nodes=1):
    """Start nodes that archive with COMMAND and keep little log. Return the leader's host."""
    world = cluster.world
    repo = world.location if has_repo else ""
    configs = [
        host.config for host in cluster.create_hosts(nodes=nodes, retain_entries=0, protect="", repo=repo)
    ]
    world.hosts = [
        ShippingHost(world, world.network, replace(config, wal=replace(config.wal, archive_command=COMMAND)))
        for config in configs
    ]

    await asyncio.gather(*(host.boot() for host in world.hosts))
    await asyncio.sleep(5 * nodes)
    await cluster.segments(2)
    return world.leader()


def set_command(host, command):
    host.config = replace(host.config, wal=replace(host.config.wal, archive_command=command))
    host.process.run(host.node.take_config, host.config)


async def drop_log(cluster, host):
    """Write and take snapshots until the node's log has dropped its present entries."""
    last_index = host.node.replica.raft.last.index
    while host.node.replica.wal.base.index <= last_index:
        await cluster.world.write()
        await cluster.call("snapshot")
        await asyncio.sleep(5)


async def make_gap(cluster, host):
    """Switch archiving off, lose some log, and switch it on again."""
    set_command(host, "")
    await cluster.call("archive_stop", "an outage")
    await drop_log(cluster, host)
    set_command(host, COMMAND)
    await asyncio.sleep(5)
    await cluster.segments(1)


async def copy_snapshot(cluster, host):
    """Copy a new snapshot to the repository without telling the leader, as `rsync` does."""
    snapshot = await cluster.call("snapshot")

    def files(snapshot_id):
        return _Folder(host.disk, f"{host.paths.snapshots}/{snapshot_id}")

    folder = files(snapshot["id"])
    source = upload.SourceSnapshot(read_file(folder, names.MANIFEST), folder, files)
    upload.create(cluster.repository(), source, cluster.world.clock.wall_ns(), None)


async def problem_steps(cluster):
    return [problem.step for problem in (await cluster.request_status()).problems]


def safe_and_broken(host):
    """Return two gauges. Unlike a status request, reading them causes no check."""
    gauges = host.process.run(host.node.gauges)
    return gauges["cluster_safe"], gauges["archive_broken"]


@simulated
async def test_the_metrics_report_a_repository_that_lacks_archived_log(cluster):
    """Bug: only the command `status` read the repository, so no alert fired."""
    host = await start(cluster)
    objects = cluster.world.storage.objects
    assert safe_and_broken(host) == (1, 0)

    key = cluster.keys(".wal")[0]
    segment = objects.pop(key)
    await asyncio.sleep(INTERVAL_S)
    assert safe_and_broken(host) == (0, 1)

    # An outage does not end the report, but the next status after a repair does.
    cluster.world.storage.is_down = True
    await asyncio.sleep(INTERVAL_S)
    assert await problem_steps(cluster) == ["repository"]
    cluster.world.storage.is_down = False
    objects[key] = segment
    assert await problem_steps(cluster) == []


@simulated
async def test_a_repository_that_the_leader_cannot_read_is_a_note(cluster):
    await start(cluster)

    cluster.world.storage.denied = {"get", "list"}
    await asyncio.sleep(INTERVAL_S)

    status = await cluster.request_status()
    assert status.verdict == "SAFE"
    assert [note.step for note in status.notes] == ["repository"]
    assert status["archive"]["repo"]["is_good"] is None


@simulated
async def test_a_compressed_archive_is_a_note_unless_other_log_is_missing(cluster):
    """Bug: the manual's `gzip` raised a critical alert, which no backup ended for long."""
    host = await start(cluster)
    objects = cluster.world.storage.objects
    segments = {key: objects.pop(key) for key in cluster.keys(".wal")}
    await asyncio.sleep(INTERVAL_S)
    assert safe_and_broken(host) == (0, 1)

    objects.update({f"{key}.gz": gzip.compress(data) for key, data in segments.items()})
    await asyncio.sleep(INTERVAL_S)

    assert safe_and_broken(host) == (1, 0)
    assert [note.step for note in (await cluster.request_status()).notes] == ["repository"]

    # Compressed files from before the newest base do not hide a later loss.
    await copy_snapshot(cluster, host)
    await cluster.segments(2)
    del objects[max(cluster.keys(".wal"))]
    await asyncio.sleep(INTERVAL_S)

    assert safe_and_broken(host) == (0, 1)


@simulated
async def test_a_base_in_the_repository_closes_a_gap(cluster):
    host = await start(cluster)
    await make_gap(cluster, host)
    await cluster.call("snapshot")
    await asyncio.sleep(INTERVAL_S)
    assert await problem_steps(cluster) == ["archive", "repository"]

    await copy_snapshot(cluster, host)
    await asyncio.sleep(INTERVAL_S)

    assert safe_and_broken(host) == (1, 0)


@simulated
async def test_without_a_repository_only_a_finished_backup_closes_a_gap(cluster):
    """Bug: a snapshot request ended the report, and so did a restart once the log had dropped the gap."""
    host = await start(cluster, has_repo=False)
    earlier = await cluster.call("snapshot")
    await make_gap(cluster, host)

    async def report_backup(snapshot_id):
        await host.process.call(host.node.admin.run("backup_done", id=snapshot_id))

    async def restart():
        await drop_log(cluster, host)
        await cluster.restart()
        await asyncio.sleep(5)

    # Neither a snapshot, nor a restart, nor a backup from before the gap closes it.
    await restart()
    await report_backup(earlier["id"])
    with pytest.raises(BadInput):
        await report_backup("999999999-1")
    assert await problem_steps(cluster) == ["archive"]
    assert "neumann-admin backup" in (await cluster.request_status()).remedy

    await report_backup((await cluster.call("snapshot"))["id"])
    assert await problem_steps(cluster) == []
    await restart()
    assert await problem_steps(cluster) == []


async def lead(cluster, host):
    await cluster.call("leader_transfer", host.name)
    await until(lambda: cluster.world.leader() is host, f"{host.name} leads")
    await asyncio.sleep(5)


async def lead_with_new_disk(cluster):
    """Give a follower an empty disk, and let it lead once it has caught up from a snapshot."""
    host = cluster.follower()
    host.crash(loses_power=True)
    host.replace_disk()
    await host.boot()
    await asyncio.sleep(60)
    await lead(cluster, host)
    return host


async def report_new_backup(cluster):
    host = cluster.world.leader()
    await host.process.call(host.node.admin.run("backup_done", id=(await cluster.call("snapshot"))["id"]))


@simulated
async def test_a_leader_with_a_new_disk_knows_of_a_gap_and_of_its_end(cluster):
    """Bug: it was SAFE, because only the leader of the gap remembered it."""
    first = await start(cluster, has_repo=False, nodes=3)
    await make_gap(cluster, first)
    await drop_log(cluster, first)

    second = await lead_with_new_disk(cluster)
    assert await problem_steps(cluster) == ["archive"]
    assert [host.process.run(host.node.gauges)["archive_broken"] for host in cluster.world.hosts] == [1, 1, 1]

    # The first leader learns of a backup that another one has seen.
    await report_new_backup(cluster)
    assert safe_and_broken(second) == (1, 0)
    await lead(cluster, first)
    assert safe_and_broken(first) == (1, 0)


@simulated
async def test_a_gap_that_an_earlier_release_has_noted_stays_open(cluster):
    """In a rolling upgrade, the node with the note has lost its leadership by the time it reads the note."""
    leader = await start(cluster, has_repo=False, nodes=3)
    former = cluster.follower()
    replica = former.node.replica
    note = encode_note([str(replica.identity.timeline), str(replica.state.applied.index)])

    await former.stop()
    write_durable(former.disk, former.paths.gap, note)
    await former.boot()
    await asyncio.sleep(10)

    assert cluster.world.leader() is leader
    assert safe_and_broken(leader) == (0, 1)
    assert not former.disk.exists(former.paths.gap)

    await report_new_backup(cluster)
    assert safe_and_broken(leader) == (1, 0)


@simulated
async def test_the_end_of_a_gap_is_recorded_after_a_pause_of_writes(cluster):
    host = await start(cluster, has_repo=False)
    await make_gap(cluster, host)

    await host.process.call(host.node.admin.run("pause", reason="a tarball"))
    await report_new_backup(cluster)
    assert await problem_steps(cluster) == ["writes"]
    await host.process.call(host.node.admin.run("resume"))
    await asyncio.sleep(5)

    await cluster.restart()
    await asyncio.sleep(5)
    assert await problem_steps(cluster) == []
