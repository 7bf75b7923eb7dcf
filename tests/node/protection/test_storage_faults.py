"""The leader copes with parts that change or vanish, and with a volume that is gone at the next start.

A *part* is an uploaded piece of the log segment that is still open. The sealed segment (`.wal`) replaces it
later. A *probe* is the periodic inspection of the repository by the leader. A status request also causes one,
unless the last is very recent. The remedy with `repo-create` appears when a directory that was a repository
is found empty.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory. `start`
returns that `storage`, whose `objects` are the files by key. `is_uploaded()` tells whether a restore would
have the last write. `assert_recovers()` waits for the verdict SAFE, and confirms it by a restore.
"""

import asyncio
from dataclasses import replace

import pytest

from neumann.backup.archive.catalog import Catalog
from neumann.errors import NotFound, Unavailable
from neumann.format.names import CREATED
from neumann.node.protection import log_files
from neumann.remedy import end_lines_at_commands, free_repository
from tests.campaigns.protection.scenario import new_key_file
from tests.node.protection.simulated import for_bucket_and_directory, simulated
from tests.sim.disk import SimDisk
from tests.support.memory_backend import FILE_SYSTEM, MemoryBackend

JUNK = b"x" * 99


async def write_parts(cluster, count=3):
    for _ in range(count):
        await cluster.world.write()
        await asyncio.sleep(1)


@pytest.mark.integration
@for_bucket_and_directory
@pytest.mark.parametrize("is_encrypted", [False, True], ids=["plain", "encrypted"])
@pytest.mark.parametrize("when", ["before a probe", "after a probe", "during an outage"])
@pytest.mark.parametrize("change", ["truncated", "extended"])
@simulated
async def test_a_part_of_another_size_is_replaced_by_its_segment(
    cluster, kind, is_encrypted, when, change, tmp_path
):
    cluster.world.key_file = new_key_file(tmp_path) if is_encrypted else ""
    storage = await cluster.start(kind, encryption_key_file=cluster.world.key_file)
    await write_parts(cluster)
    if when == "after a probe":
        await cluster.request_status()

    key = cluster.keys(".part")[-2:][0]  # the last but one, or the only one
    data = storage.objects[key]
    storage.objects[key] = data[:-20] if change == "truncated" else data + JUNK
    if when == "during an outage":  # The uploads resume before a probe sees the change.
        storage.fail("put")
        await write_parts(cluster, 1)
    await asyncio.sleep(20)

    assert (await cluster.request_status()).verdict == "SAFE"
    assert cluster.is_uploaded()
    # The part is either gone or intact again.
    assert storage.objects.get(key, data).startswith(data)
    assert JUNK not in storage.objects.get(key, b"")


@pytest.mark.integration
@for_bucket_and_directory
@simulated
async def test_intact_encrypted_parts_cause_no_seal(cluster, kind, tmp_path):
    cluster.world.key_file = new_key_file(tmp_path)
    await cluster.start(kind, encryption_key_file=cluster.world.key_file)
    segments = cluster.keys(".wal")

    await write_parts(cluster)
    await asyncio.sleep(20)

    assert cluster.keys(".wal") == segments
    assert (await cluster.request_status()).verdict == "SAFE"


async def new_host_and_new_repository(cluster):
    """Return the only host with an empty disk, and a newly created repository. The host is still off."""
    await cluster.start(FILE_SYSTEM, backup_every=0)
    [host] = cluster.world.hosts
    await host.stop()
    host.disk = SimDisk()
    cluster.world.storage.objects = {CREATED: b"created"}
    return host


@pytest.mark.integration
@pytest.mark.parametrize("end", ["stop", "crash"])
@pytest.mark.parametrize("stored", [".history", ".part"])
@simulated
async def test_after_a_short_first_run_nothing_is_written_to_an_empty_mount_point(cluster, end, stored):
    """No segment gets into the repository, so the log never says that the archive has started."""
    host = await new_host_and_new_repository(cluster)
    storage = cluster.world.storage

    # The first run stores only its history file, or also parts.
    storage.fail("put", "*.wal" if stored == ".part" else "*.wal*", times=10_000)
    await host.boot()
    await asyncio.sleep(5)
    assert cluster.keys(stored)
    assert not cluster.keys(".wal")
    if end == "stop":
        await host.stop()
    else:
        host.crash(loses_power=True)

    # At the next start, uploads would work, but the volume is not mounted.
    volume, storage.objects = storage.objects, {}
    storage._planned.clear()
    await host.boot()
    await asyncio.sleep(20)
    assert "repo-create" in (await cluster.request_status()).remedy
    await host.stop()
    assert not storage.objects

    # The volume is back.
    storage.objects = volume
    await host.boot()
    await cluster.until_safe()


@simulated
async def test_a_clean_stop_leaves_the_start_of_the_archive_in_the_log(cluster):
    """Only the log can tell other members, or a copy of the data directory, that the archive has started."""
    host = await new_host_and_new_repository(cluster)
    cluster.world.storage.fail("put", "*.wal", times=4)
    await host.boot()
    while cluster.world.leader() is None or not cluster.keys(".part"):
        await asyncio.sleep(0.01)
    replica = host.node.replica
    assert not replica.state.archiving.through

    await host.stop()
    assert replica.state.archiving.through


class Forgetful(MemoryBackend):
    """A backend that reports a listed part as missing, once for each item in `denials`."""

    denials = None

    def _get(self, key, *part):
        if key.endswith(".part") and self.denials:
            self.denials.pop()
            raise FileNotFoundError(key)
        return super()._get(key, *part)


@pytest.mark.parametrize("times", [1, 99])
@simulated
async def test_a_listed_part_that_is_not_found_is_never_the_end_of_the_log(cluster, times, monkeypatch):
    """Both ways to find the end of the log retry a missing part, and fail if it stays missing."""
    storage = await cluster.start(FILE_SYSTEM, Forgetful)
    await write_parts(cluster)
    env, repository = cluster.world.open_as_operator()
    history = cluster.world.leader().node.replica.manifest.history
    before = dict(storage.objects)
    _, last_written_index = cluster.world.acknowledged[-1]

    def catalog_end():
        catalog = Catalog(env.backends, f"{cluster.world.location}/wal")
        return catalog.scan(catalog.last_to_begin(history.timeline), bodies=True).last.index

    def stream_end():
        return log_files.find_end(repository.backend, history, 0).last.last_index

    for find in (catalog_end, stream_end):
        monkeypatch.setattr(Forgetful, "denials", [None] * times)
        if times == 1:
            assert find() >= last_written_index
        else:
            with pytest.raises((Unavailable, FileNotFoundError)):
                find()
        assert storage.objects == before


@pytest.mark.integration
@for_bucket_and_directory
@simulated
async def test_a_backup_without_any_log_is_not_safe(cluster, kind):
    storage = await cluster.start(kind, upload_interval=5.0)
    await asyncio.sleep(10)

    # With rare uploads, a backup can be newer than the archived log.
    [host] = cluster.world.hosts
    backup = replace(host.config.backup, upload_interval=60.0)
    host.process.run(host.node.take_config, replace(host.config, backup=backup))
    await cluster.world.write()
    await asyncio.sleep(1)
    cluster.request_backup()
    await asyncio.sleep(10)

    # All log is lost, so a restore of `latest` fails.
    for key in cluster.keys(".wal") + cluster.keys(".part"):
        del storage.objects[key]
    await asyncio.sleep(5)
    with pytest.raises(NotFound):
        cluster.is_uploaded()
    assert "restore" in await cluster.problem_steps()

    await cluster.assert_recovers()


@pytest.mark.integration
@simulated
async def test_a_bucket_with_room_for_parts_but_not_for_their_segment_is_reported_as_full(cluster):
    storage = await cluster.start()
    # The write fits once, as parts, but not a second time.
    storage.capacity_bytes = storage.used_bytes() + 150_000

    await cluster.world.write_large(100_000)
    await asyncio.sleep(10)

    [problem] = (await cluster.request_status()).protection.problems
    assert problem.step == "archive"
    assert problem.remedy == end_lines_at_commands(free_repository(cluster.world.location, ""))
    assert "in Python" in problem.remedy

    storage.capacity_bytes = None
    await cluster.assert_recovers()
