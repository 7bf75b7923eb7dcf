"""What a reload and a shutdown write to the repository, in virtual time."""

import asyncio
from dataclasses import replace

import pytest

from tests.campaigns.protection.scenario import new_key_file
from tests.node.protection.simulated import simulated

pytestmark = pytest.mark.integration


@simulated
async def test_no_clear_text_is_uploaded_after_a_reload_has_set_a_key(it, tmp_path):
    storage = await it.start()
    host = it.world.leader()
    plain = host.node.config
    keyed = replace(plain, backup=replace(plain.backup, encryption_key_file=new_key_file(tmp_path)))
    host.process.run(lambda: host.node.take_config(keyed))
    await asyncio.sleep(1)
    before = dict(storage.objects)
    await it.world.write()
    await asyncio.sleep(10)
    assert storage.objects == before
    assert (await it.ask()).verdict != "SAFE"
    host.process.run(lambda: host.node.take_config(plain))
    await it.until_safe()
    assert it.is_uploaded()


@simulated
async def test_an_idle_node_has_nothing_to_upload_when_it_stops(it):
    """It logs an entry then, which must not make its shutdown depend on the repository."""
    storage = await it.start()
    await it.world.write()
    await asyncio.sleep(10)
    replica, before = it.world.leader().node.replica, dict(storage.objects)
    last = replica.wal.synced.point
    await it.call("stop")
    assert replica.wal.synced.point.index == last.index + 1
    assert storage.objects == before
    assert it.is_uploaded()
