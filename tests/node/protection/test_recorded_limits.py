"""The leader keeps the retention limits in its repository equal to its own."""

import asyncio

from neumann.backup.files.repository import CLUSTER
from neumann.backup.retention import limits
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
