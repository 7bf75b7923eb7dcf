"""An S3 lifecycle rule moves files that a restore of `latest` needs to cold storage, where they are
unreadable.

The leader must report that, take a new backup, and not treat the cold files as damage.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory. Keys in
`storage.cold` are in cold storage. `problem_steps()` returns the kinds of problems in the status.
`is_uploaded()` tells whether a restore would have the last write.
"""

import asyncio

import pytest

from neumann.backup.files.repository import RepositoryFiles
from neumann.backup.restore.automatic_restore import restore_latest
from neumann.backup.upload import check_stored_backups
from neumann.errors import ColdObject
from neumann.format.names import Paths
from neumann.storage.store.manifests import load_newest
from tests.campaigns.protection.scenario import new_key_file
from tests.node.protection.simulated import new_history, simulated
from tests.sim.disk import SimDisk

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("slow_timers")]


async def start_with_table_files(cluster, **settings):
    """Start a node, take a backup with rows, and archive one more segment. Return the storage."""
    storage = await cluster.start(**settings)
    await cluster.world.write()
    cluster.request_backup()
    await asyncio.sleep(10)
    await cluster.segments(1)
    return storage


@pytest.mark.parametrize("variant", ["default", "encrypted", "no schedule", "old log too"])
@simulated
async def test_a_new_backup_follows_and_the_cold_one_stays(cluster, tmp_path, caplog, variant):
    settings = {"backup_every": 0} if variant == "no schedule" else {}
    if variant == "encrypted":
        settings["encryption_key_file"] = cluster.world.key_file = new_key_file(tmp_path)
    storage = await start_with_table_files(cluster, **settings)
    before = set(cluster.manifests())

    # The backup's table files become cold, so nothing can be restored.
    storage.cold.update(cluster.keys(".table"))
    if variant == "old log too":
        storage.cold.update(cluster.keys(".wal")[:-1])
    protection = (await cluster.request_status()).protection
    assert protection.window is None
    assert [problem.step for problem in protection.problems] == ["restore"]

    # The leader takes one more backup, and warns about the rule.
    await asyncio.sleep(60)
    status = await cluster.request_status()
    assert status.verdict == "SAFE"
    assert status.protection.damage is None
    assert cluster.is_uploaded()
    assert before < set(cluster.manifests())
    assert len(cluster.manifests()) == len(before) + 1
    assert "lifecycle rule" in caplog.text


@simulated
async def test_a_rule_that_moves_every_new_backup_does_not_fill_the_bucket(cluster):
    storage = await start_with_table_files(cluster)

    def move_before_each_probe(operation, key):
        if key.endswith(".history"):  # The leader's periodic probe of the repository reads this file.
            storage.cold.update(cluster.keys(".table"))

    storage.on_request = move_before_each_probe
    await asyncio.sleep(120)

    assert len(cluster.manifests()) < 15
    assert "restore" in await cluster.problem_steps()


@pytest.mark.parametrize("variant", ["all", "encrypted", "oldest"])
@simulated
async def test_backups_continue_beside_cold_manifests(cluster, tmp_path, variant):
    """Bug: every probe and backup failed on them."""
    world = cluster.world
    settings = {}
    if variant == "encrypted":
        settings["encryption_key_file"] = world.key_file = new_key_file(tmp_path)
    storage = await start_with_table_files(cluster, **settings)
    before = cluster.manifests()

    # Manifests become cold. If the newest is among them, restores fail until the leader takes a new backup.
    if variant == "oldest":
        oldest = next(key for key in storage.objects if key in before)  # `objects` is in upload order.
        storage.cold.add(oldest)
    else:
        storage.cold.update(before)
        protection = (await cluster.request_status()).protection
        assert protection.window is None
        assert [problem.step for problem in protection.problems] == ["restore"]
        assert "lifecycle rule" in protection.problems[0].remedy
        with pytest.raises(ColdObject):
            restore_latest(world.file_env(SimDisk()), world.hosts[0].config)
        await asyncio.sleep(60)
        assert len(cluster.manifests()) == len(before) + 1

    # The next daily backup succeeds, and the cold ones stay. Only expiry may be blocked.
    count = len(cluster.manifests())
    await world.write()
    cluster.suspend(days=1)
    await asyncio.sleep(60)
    assert len(cluster.manifests()) == count + 1
    assert set(before) < set(cluster.manifests())
    status = await cluster.request_status()
    assert status.protection.window is not None
    assert status.protection.damage is None
    assert await cluster.problem_steps() <= {"expire"}

    # A restore has the last write, and the restored node works beside the cold manifests too.
    [host] = world.hosts
    await host.stop()
    host.disk = SimDisk()
    restore_latest(world.file_env(host.disk), host.config)
    history = load_newest(host.disk, Paths(host.config.node.data_dir).store).history
    _, last_written_index = world.acknowledged[-1]
    assert history.records[-1].fork_index >= last_written_index
    await host.boot()
    await asyncio.sleep(60)
    assert await cluster.problem_steps() <= {"expire"}

    # Once the files are readable again, all problems end.
    storage.cold.clear()
    await cluster.until_safe()


@simulated
async def test_cold_manifests_do_not_admit_another_cluster(cluster):
    storage = await start_with_table_files(cluster)
    storage.cold.update(cluster.manifests())
    repository = RepositoryFiles(cluster.world.file_env(SimDisk()).backends, cluster.world.location, b"test")
    manifest = cluster.world.leader().node.replica.manifest
    manifest_of_another_cluster = manifest._replace(history=new_history(1), point=manifest.history.base)

    with pytest.raises(ColdObject):
        check_stored_backups(repository, manifest_of_another_cluster)
