"""A lifecycle rule moves files that `latest` needs to cold storage, in virtual time."""

import asyncio

import pytest

from neumann.backup.files.repository import RepositoryFiles
from neumann.backup.restore.automatic_restore import restore_latest
from neumann.backup.upload import check_owner
from neumann.errors import ColdObject
from neumann.format.names import Paths
from neumann.storage.store.manifests import load_newest
from tests.campaigns.protection.scenario import new_key_file
from tests.node.protection.simulated import new_history, simulated
from tests.sim.disk import SimDisk

pytestmark = pytest.mark.integration


async def start_with_table_files(it, **settings):
    storage = await it.start(**settings)
    await it.world.write()
    it.world.leader().node.host.protector.request_backup()
    await asyncio.sleep(10)
    await it.segments(1)
    return storage


@pytest.mark.parametrize("variant", ["default", "encrypted", "no schedule", "old log too"])
@simulated
async def test_a_new_backup_follows_and_the_cold_one_stays(it, tmp_path, caplog, variant):
    settings = {"backup_every": 0} if variant == "no schedule" else {}
    if variant == "encrypted":
        settings["encryption_key_file"] = it.world.key_file = new_key_file(tmp_path)
    storage = await start_with_table_files(it, **settings)
    before = set(it.keys("manifest"))
    storage.cold.update(it.keys(".table"), it.keys(".wal")[:-1] if variant == "old log too" else ())
    protection = (await it.ask()).protection
    assert protection.window is None
    assert [problem.step for problem in protection.problems] == ["restore"]
    await asyncio.sleep(60)
    status = await it.ask()
    assert status.verdict == "SAFE"
    assert status.protection.damage is None
    assert it.is_uploaded()
    assert before < set(it.keys("manifest"))
    assert len(it.keys("manifest")) == len(before) + 1
    assert "lifecycle rule" in caplog.text


@simulated
async def test_a_rule_that_moves_every_new_backup_does_not_fill_the_bucket(it):
    storage = await start_with_table_files(it)

    def move_before_each_probe(operation, key):
        if key.endswith(".history"):
            storage.cold.update(it.keys(".table"))

    storage.on_request = move_before_each_probe
    await asyncio.sleep(120)
    assert len(it.keys("manifest")) < 15
    assert "restore" in await it.steps()


@pytest.mark.parametrize("variant", ["all", "encrypted", "oldest"])
@simulated
async def test_backups_continue_beside_cold_manifests(it, tmp_path, variant):
    """Bug: every probe and backup failed on them."""
    world, settings = it.world, {}
    if variant == "encrypted":
        settings["encryption_key_file"] = world.key_file = new_key_file(tmp_path)
    storage = await start_with_table_files(it, **settings)
    before = it.keys("manifest")
    if variant == "oldest":
        storage.cold.add(next(key for key in storage.objects if key in before))
    else:
        storage.cold.update(before)
        protection = (await it.ask()).protection
        assert protection.window is None
        assert [problem.step for problem in protection.problems] == ["restore"]
        assert "lifecycle rule" in protection.problems[0].remedy
        with pytest.raises(ColdObject):
            restore_latest(world.file_env(SimDisk()), world.hosts[0].config)
        await asyncio.sleep(60)
        assert len(it.keys("manifest")) == len(before) + 1
    count = len(it.keys("manifest"))
    await world.write()
    it.suspend(1)
    await asyncio.sleep(60)
    assert len(it.keys("manifest")) == count + 1
    assert set(before) < set(it.keys("manifest"))
    status = await it.ask()
    assert status.protection.window is not None
    assert status.protection.damage is None
    assert await it.steps() <= {"expire"}
    await world.hosts[0].stop()
    world.hosts[0].disk = SimDisk()
    restore_latest(world.file_env(world.hosts[0].disk), world.hosts[0].config)
    history = load_newest(world.hosts[0].disk, Paths(world.hosts[0].config.node.data_dir).store).history
    assert history.records[-1].fork_index >= world.acknowledged[-1][1]
    await world.hosts[0].boot()
    await asyncio.sleep(60)
    assert await it.steps() <= {"expire"}
    storage.cold.clear()
    await it.until_safe()


@simulated
async def test_cold_manifests_do_not_admit_another_cluster(it):
    storage = await start_with_table_files(it)
    storage.cold.update(it.keys("manifest"))
    repository = RepositoryFiles(it.world.file_env(SimDisk()).backends, it.world.location, b"test")
    own = it.world.leader().node.replica.manifest
    with pytest.raises(ColdObject):
        check_owner(repository, own._replace(history=new_history(1), point=own.history.base))
