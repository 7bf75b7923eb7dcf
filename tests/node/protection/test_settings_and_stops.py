"""What a reload of the configuration and a shutdown may write to the repository.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory. `start`
returns that `storage`, whose `objects` are the files by key. `is_uploaded()` tells whether a restore would
have the last write.
"""

import asyncio
from dataclasses import replace

import pytest

from tests.campaigns.protection.scenario import new_key_file
from tests.node.protection.simulated import simulated

pytestmark = pytest.mark.integration


@simulated
async def test_no_clear_text_is_uploaded_after_a_reload_has_set_a_key(cluster, tmp_path):
    storage = await cluster.start()
    host = cluster.world.leader()
    unencrypted_config = host.node.config
    encrypted_config = replace(
        unencrypted_config,
        backup=replace(unencrypted_config.backup, encryption_key_file=new_key_file(tmp_path)),
    )

    # The repository is not encrypted, so with a key the node uploads nothing at all.
    host.process.run(lambda: host.node.take_config(encrypted_config))
    await asyncio.sleep(1)
    before = dict(storage.objects)
    await cluster.world.write()
    await asyncio.sleep(10)
    assert storage.objects == before
    assert (await cluster.request_status()).verdict != "SAFE"

    # Without the key, it catches up.
    host.process.run(lambda: host.node.take_config(unencrypted_config))
    await cluster.until_safe()
    assert cluster.is_uploaded()


@simulated
async def test_an_idle_node_has_nothing_to_upload_when_it_stops(cluster):
    """A stop logs one more entry, which must not make the shutdown depend on the repository."""
    storage = await cluster.start()
    await cluster.world.write()
    await asyncio.sleep(10)
    replica = cluster.world.leader().node.replica
    before = dict(storage.objects)
    last = replica.wal.synced.point

    await cluster.call("stop")

    assert replica.wal.synced.point.index == last.index + 1
    changed = [key for key in storage.objects | before if storage.objects.get(key) != before.get(key)]
    assert [key.rpartition("/")[2][:6] for key in changed] == ["seals-"]  # the record of the log's end
    assert cluster.is_uploaded()
