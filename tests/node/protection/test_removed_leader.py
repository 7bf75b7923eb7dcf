"""A leader of two voters that removes itself sees only one voter, but must not act as a single node.

A single node has duties at its stop that no peer could take over, and it needs no certificate that peers
accept. `begin_own_removal` holds the leader in the state in which its removal is in its log, but not
committed.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory.
"""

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
from tests.server.secured import run_admin_in_process

pytestmark = pytest.mark.integration


async def never_finish(*_):
    await asyncio.Event().wait()


async def leader_of_two(cluster):
    """Start a cluster of two voters, and return its leader."""
    await cluster.start(nodes=3)  # A cluster forms with an odd number of voters.
    leader = cluster.world.leader()
    spare = next(host for host in cluster.world.hosts if host is not leader)
    await cluster.call("member_remove", spare.name)
    await spare.stop()
    cluster.world.hosts.remove(spare)
    return leader


async def removed_during_a_verification(cluster, monkeypatch):
    """Return a leader that has begun its own removal while the verification of a new backup hangs."""
    leader = await leader_of_two(cluster)
    monkeypatch.setattr(Schedule, "_verify", never_finish)
    await cluster.world.write()
    cluster.request_backup()
    await asyncio.sleep(10)
    assert len(cluster.keys("/manifest")) == 2

    await begin_own_removal(leader)
    return leader


@simulated
async def test_its_close_leaves_the_upload_to_the_voter(cluster):
    leader = await leader_of_two(cluster)
    cluster.world.storage.is_down = True
    await cluster.world.write()
    await begin_own_removal(leader)
    leader.set_peers([leader])

    check_last_upload = require_last_upload(leader.node, retries=True)
    await leader.stop()
    check_last_upload()  # It would raise if this node had to upload the write.


@simulated
async def test_its_stop_does_not_wait_for_a_verification(cluster, monkeypatch):
    leader = await removed_during_a_verification(cluster, monkeypatch)

    # A wait for the verification would raise TimeoutError.
    await leader.process.call(asyncio.wait_for(leader.node.host.protector.flush(), 1.0))


@simulated
async def test_its_stop_does_not_warn_of_a_verification_that_the_voter_will_do(cluster, monkeypatch, caplog):
    leader = await removed_during_a_verification(cluster, monkeypatch)
    caplog.clear()

    await leader.stop()
    assert "backup-verify" not in caplog.text


@simulated
async def test_its_stop_does_not_wait_for_an_overdue_merge(cluster, monkeypatch):
    leader = await leader_of_two(cluster)

    # A large merge never finishes, while table files pile up.
    monkeypatch.setattr(compaction, "SMALL_MERGE_BYTES_MAX", 0)
    monkeypatch.setattr(Checkpointer, "_run_merge", never_finish)
    await cluster.world.write()
    leader.process.run(leader.node.replica.full_merges.order)
    for _ in range(compaction.FAN + 1):
        await cluster.world.write()
        await cluster.call("snapshot")
    for host in cluster.world.hosts:  # Only the merge of an earlier run can be overdue.
        await host.stop()
        await host.boot()
    await asyncio.sleep(10)

    leader = cluster.world.leader()
    await begin_own_removal(leader)

    # A wait for the merge would raise TimeoutError.
    await leader.process.call(asyncio.wait_for(overdue_merge.finish(leader.node.replica), 1.0))


@simulated
async def test_its_reload_refuses_a_certificate_that_the_voter_would_reject(cluster, tmp_path):
    leader = await leader_of_two(cluster)
    await begin_own_removal(leader)
    leader.config = replace(leader.config, node=replace(leader.config.node, advertise="this-host:7878"))
    leader.set_peers([])

    # The new certificate is for another host than the one that the node advertises.
    run_admin_in_process("cert-create", "--dir", str(tmp_path), f"{leader.name}=another-host")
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
