"""Parts that change or vanish in the repository, and a volume that is gone at the next start."""

import asyncio
from dataclasses import replace

import pytest

from neumann.backup.archive.catalog import Catalog
from neumann.errors import NotFound, Unavailable
from neumann.node.protection import log_files
from neumann.remedy import free_repository
from tests.campaigns.protection.scenario import new_key_file
from tests.node.protection.simulated import BOTH, simulated
from tests.sim.disk import SimDisk
from tests.support.memory_backend import FILE_SYSTEM, MemoryBackend


async def write_parts(it, count=3):
    for _ in range(count):
        await it.world.write()
        await asyncio.sleep(1)


@pytest.mark.integration
@BOTH
@pytest.mark.parametrize("is_encrypted", [False, True], ids=["plain", "encrypted"])
@pytest.mark.parametrize("when", ["before a probe", "after a probe", "during an outage"])
@pytest.mark.parametrize("change", ["truncated", "extended"])
@simulated
async def test_a_part_of_another_size_is_replaced_by_its_segment(
    it, kind, is_encrypted, when, change, tmp_path
):
    it.world.key_file = new_key_file(tmp_path) if is_encrypted else ""
    storage = await it.start(kind, encryption_key_file=it.world.key_file)
    await write_parts(it)
    if when == "after a probe":
        await it.ask()
    key = it.keys(".part")[-2:][0]
    data = storage.objects[key]
    storage.objects[key] = data[:-20] if change == "truncated" else data + b"x" * 99
    if when == "during an outage":  # the stream attaches again before a probe sees it
        storage.fail("put")
        await write_parts(it, 1)
    await asyncio.sleep(20)
    assert (await it.ask()).verdict == "SAFE"
    assert it.is_uploaded()
    assert storage.objects.get(key, data).startswith(data)
    assert b"x" * 99 not in storage.objects.get(key, b"")


@pytest.mark.integration
@BOTH
@simulated
async def test_intact_encrypted_parts_cause_no_seal(it, kind, tmp_path):
    it.world.key_file = new_key_file(tmp_path)
    await it.start(kind, encryption_key_file=it.world.key_file)
    segments = it.keys(".wal")
    await write_parts(it)
    await asyncio.sleep(20)
    assert it.keys(".wal") == segments
    assert (await it.ask()).verdict == "SAFE"


@pytest.mark.integration
@pytest.mark.parametrize("end", ["stop", "crash"])
@pytest.mark.parametrize("stored", [".history", ".part"])
@simulated
async def test_after_a_short_first_run_nothing_is_written_to_an_empty_mount_point(it, end, stored):
    """No segment gets into the repository, so the log never says that the archive has started."""
    await it.start(FILE_SYSTEM, backup_every=0)
    [host], storage = it.world.hosts, it.world.storage
    await host.stop()
    host.disk, storage.objects = SimDisk(), {}
    storage.fail("put", "*.wal" if stored == ".part" else "*.wal*", times=10_000)
    await host.boot()
    await asyncio.sleep(5)
    assert it.keys(stored)
    assert not it.keys(".wal")
    await host.stop() if end == "stop" else host.crash(loses_power=True)
    volume, storage.objects = storage.objects, {}
    storage._planned.clear()
    await host.boot()
    await asyncio.sleep(20)
    assert "--init" in (await it.ask()).remedy
    await host.stop()
    assert not storage.objects
    storage.objects = volume
    await host.boot()
    await it.until_safe()


@simulated
async def test_a_clean_stop_leaves_the_start_of_the_archive_in_the_log(it):
    """Other members, and a copy of the directory, have no note of it."""
    await it.start(FILE_SYSTEM, backup_every=0)
    [host], storage = it.world.hosts, it.world.storage
    await host.stop()
    host.disk, storage.objects = SimDisk(), {}
    storage.fail("put", "*.wal", times=4)
    await host.boot()
    while it.world.leader() is None or not it.keys(".part"):
        await asyncio.sleep(0.01)
    replica = host.node.replica
    assert not replica.state.archiving.through
    await host.stop()
    assert replica.state.archiving.through


class Forgetful(MemoryBackend):
    """Reports a listed part as missing, a number of times."""

    denials = None

    def _get(self, key, *part):
        if key.endswith(".part") and self.denials:
            self.denials.pop()
            raise FileNotFoundError(key)
        return super()._get(key, *part)


@pytest.mark.parametrize("times", [1, 99])
@simulated
async def test_a_listed_part_that_is_not_found_is_never_the_end_of_the_log(it, times, monkeypatch):
    storage = await it.start(FILE_SYSTEM, Forgetful)
    await write_parts(it)
    env, repository = it.world.direct()
    replica, before = it.world.leader().node.replica, dict(storage.objects)
    history, last = replica.manifest.history, it.world.acknowledged[-1][1]

    def catalog_end():
        catalog = Catalog(env.backends, f"{it.world.location}/wal")
        return catalog.scan(catalog.last_to_begin(history.timeline), bodies=True).last.index

    def stream_end():
        return log_files.find_end(repository.backend, history, 0).last.last_index

    for find in (catalog_end, stream_end):
        monkeypatch.setattr(Forgetful, "denials", [None] * times)
        if times == 1:
            assert find() >= last
        else:
            with pytest.raises((Unavailable, FileNotFoundError)):
                find()
        assert storage.objects == before


@pytest.mark.integration
@BOTH
@simulated
async def test_a_backup_without_any_log_is_not_safe(it, kind):
    storage = await it.start(kind, upload_interval=5.0)
    await asyncio.sleep(10)
    [host] = it.world.hosts
    backup = replace(host.config.backup, upload_interval=60.0)
    host.process.run(host.node.take_config, replace(host.config, backup=backup))
    await it.world.write()
    await asyncio.sleep(1)
    host.process.run(host.node.host.protector.request_backup)
    await asyncio.sleep(10)
    for key in it.keys(".wal") + it.keys(".part"):
        del storage.objects[key]
    await asyncio.sleep(5)
    with pytest.raises(NotFound):
        it.is_uploaded()
    assert "restore" in await it.steps()
    await it.heals()


@pytest.mark.integration
@simulated
async def test_a_bucket_with_room_for_parts_but_not_for_their_segment_is_reported_as_full(it):
    storage = await it.start()
    storage.capacity_bytes = storage.used_bytes() + 150_000
    await it.world.write_large(100_000)
    await asyncio.sleep(10)
    [problem] = (await it.ask()).protection.problems
    assert (problem.step, problem.remedy) == ("archive", free_repository(it.world.location, ""))
    storage.capacity_bytes = None
    await it.heals()
