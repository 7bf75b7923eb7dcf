"""A lifecycle rule moves files that `latest` needs to cold storage, in virtual time."""

import asyncio

import pytest

from tests.campaigns.protection.scenario import new_key_file
from tests.node.protection.simulated import simulated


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
    assert protection.window is None and [problem.step for problem in protection.problems] == ["restore"]
    await asyncio.sleep(60)
    status = await it.ask()
    assert status.verdict == "SAFE" and status.protection.damage is None and it.is_uploaded()
    assert before < set(it.keys("manifest")) and len(it.keys("manifest")) == len(before) + 1
    assert "lifecycle rule" in caplog.text


@simulated
async def test_a_rule_that_moves_every_new_backup_does_not_fill_the_bucket(it):
    storage = await start_with_table_files(it)

    def move_before_each_probe(operation, key):
        if key.endswith(".history"):
            storage.cold.update(it.keys(".table"))

    storage.on_request = move_before_each_probe
    await asyncio.sleep(120)
    assert len(it.keys("manifest")) < 15 and "restore" in await it.steps()


@simulated
async def test_a_cold_manifest_is_reported_until_it_is_thawed(it):
    storage = await start_with_table_files(it)
    storage.cold.update(it.keys("manifest"))
    [problem] = (await it.ask()).protection.problems
    assert problem.step == "probe" and "lifecycle rule" in problem.remedy
    storage.cold.clear()
    await it.until_safe()
