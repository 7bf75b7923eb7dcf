"""A leader of two voters that removes itself sees one voter, but does not act as a node without peers."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from neumann.config import SecurityConfig
from neumann.embedded.closing import require_last_upload
from neumann.errors import ConfigError
from neumann.node.lifecycle import overdue_merge
from neumann.node.protection.schedule import Schedule
from neumann.server.reload import Reload
from neumann.storage.store import compaction
from neumann.storage.store.checkpoint import Checkpointer
from tests.node.admin.own_removal import begin_own_removal
from tests.node.protection.simulated import simulated
from tests.server.secured import run

pytestmark = pytest.mark.integration


async def never_finish(*_):
    await asyncio.Event().wait()


async def leader_of_two(it):
    await it.start(nodes=3)  # A cluster forms with an odd number of voters.
    leader = it.world.leader()
    spare = next(host for host in it.world.hosts if host is not leader)
    await it.call("member_remove", spare.name)
    await spare.stop()
    it.world.hosts.remove(spare)
    return leader


async def removed_during_a_verification(it, monkeypatch):
    leader = await leader_of_two(it)
    monkeypatch.setattr(Schedule, "_verify", never_finish)
    await it.world.write()
    leader.process.run(leader.node.host.protector.request_backup)
    await asyncio.sleep(10)
    assert len(it.keys("/manifest")) == 2
    await begin_own_removal(leader)
    return leader


@simulated
async def test_its_close_leaves_the_upload_to_the_voter(it):
    leader = await leader_of_two(it)
    it.world.storage.is_down = True
    await it.world.write()
    await begin_own_removal(leader)
    leader.set_peers([leader])
    check_last_upload = require_last_upload(leader.node, retries=True)
    await leader.stop()
    check_last_upload()


@simulated
async def test_its_stop_does_not_wait_for_a_verification(it, monkeypatch):
    leader = await removed_during_a_verification(it, monkeypatch)
    await leader.process.call(asyncio.wait_for(leader.node.host.protector.flush(), 1.0))


@simulated
async def test_its_stop_does_not_warn_of_a_verification_that_the_voter_will_do(it, monkeypatch, caplog):
    leader = await removed_during_a_verification(it, monkeypatch)
    caplog.clear()
    await leader.stop()
    assert "backup-verify" not in caplog.text


@simulated
async def test_its_stop_does_not_wait_for_an_overdue_merge(it, monkeypatch):
    leader = await leader_of_two(it)
    monkeypatch.setattr(compaction, "SMALL_MERGE_BYTES_MAX", 0)
    monkeypatch.setattr(Checkpointer, "_run_merge", never_finish)
    await it.world.write()
    leader.process.run(leader.node.replica.full_merges.order)
    for _ in range(compaction.FAN + 1):
        await it.world.write()
        await it.call("snapshot")
    for host in it.world.hosts:  # Only the merge of an earlier run can be overdue.
        await host.stop()
        await host.boot()
    await asyncio.sleep(10)
    leader = it.world.leader()
    await begin_own_removal(leader)
    await leader.process.call(asyncio.wait_for(overdue_merge.finish(leader.node.replica), 1.0))


@simulated
async def test_its_reload_refuses_a_certificate_that_the_voter_would_reject(it, tmp_path):
    leader = await leader_of_two(it)
    await begin_own_removal(leader)
    leader.config = replace(leader.config, node=replace(leader.config.node, advertise="this-host:7878"))
    leader.set_peers([])
    run("cert-create", "--dir", str(tmp_path), f"{leader.name}=another-host")
    security = SecurityConfig(
        tls="require",
        tls_cert_file=f"{tmp_path}/{leader.name}.pem",
        tls_key_file=f"{tmp_path}/{leader.name}.key",
        tls_ca_file=f"{tmp_path}/ca.pem",
    )
    changed = replace(leader.config, security=security)
    settings = SimpleNamespace(read=lambda: changed, begin_log=lambda config: None)
    with pytest.raises(ConfigError, match="subject alternative name"):
        await leader.process.call(Reload(leader.node, leader.config, settings).run())
