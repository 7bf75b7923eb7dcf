"""The leader records the retention limits that the user has set."""

import asyncio
from dataclasses import replace

import pytest

from neumann.backup.files.repository import CLUSTER
from neumann.backup.retention import limits
from neumann.config import changes
from tests.node.protection.simulated import simulated


@simulated
async def test_the_leader_corrects_the_limits_after_a_backup(it):
    await it.start(backup_every=0, keep_full_days=180)
    _, repository = it.world.direct()
    record = repository.read_record(CLUSTER, limits.CONFIG)
    assert record["backup"]["keep_full_days"] == 180
    record["backup"]["keep_full_days"] = 999
    repository.write_record(CLUSTER, limits.CONFIG, record)
    await it.world.leader().process.call(it.world.leader().node.admin.run("backup_now"))
    await asyncio.sleep(20)
    assert limits.for_listing(repository, {}).full_days == 180


@pytest.mark.integration
@simulated
async def test_a_reload_lowers_a_limit_only_if_it_names_the_key(it):
    await it.start(backup_every=0, keep_full_days=180)
    node = it.world.leader().node
    removed = replace(node.config, backup=replace(node.config.backup, keep_full_days=30))
    named = replace(removed, explicit_keys=frozenset({("backup", "keep_full_days")}))
    for config, days in ((removed, 180), (named, 30)):
        node.take_config(changes(node.config, config).config)
        await asyncio.sleep(20)
        assert limits.for_listing(it.world.direct()[1], {}).full_days == days
