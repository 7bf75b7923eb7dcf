"""The leader records the retention limits that the user has set, unless another voter keeps more."""

import asyncio
from dataclasses import replace

import pytest

from neumann.backup.files.repository import CLUSTER
from neumann.backup.restore.init_cluster import InitRequest, init_cluster
from neumann.backup.retention import limits
from neumann.backup.retention.policy import DAY_NS
from neumann.config import changes
from neumann.errors import Unavailable
from neumann.format.status import Problem
from tests.node.protection.simulated import simulated
from tests.sim.disk import SimDisk
from tests.support.polling import until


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


def recorded_days(it):
    return it.world.direct()[1].read_record(CLUSTER, limits.CONFIG)["backup"]["keep_full_days"]


def keep(days, *hosts):
    for host in hosts:
        backup = replace(host.config.backup, keep_full_days=days, keep_weekly_days=days)
        host.config = replace(host.config, backup=backup)
        host.process.run(host.node.take_config, host.config)


async def three_voters(it):
    """The leader and its followers, which keep 90 days."""
    await it.start(nodes=3, keep_full_days=90, keep_weekly_days=90)
    leader = it.world.leader()
    return leader, *(host for host in it.world.hosts if host is not leader)


async def transfer(it, host):
    await it.call("leader_transfer", host.config.node.id)
    await until(lambda: it.world.leader() is host)


@pytest.mark.integration
@simulated
async def test_one_node_with_a_shorter_retention_deletes_no_backup(it):
    """Bug: it lowered the record as soon as it became the leader."""

    async def backups_after(days):
        for _ in range(days):
            it.world.clock.skew_ns += DAY_NS
            await asyncio.sleep(1)
            await it.world.write()
            it.world.leader().node.host.protector.request_backup()
            await asyncio.sleep(8)
        return {backup.id for backup in it.world.direct()[1].backups()}

    first, second, odd = await three_voters(it)
    backups = await backups_after(2)
    keep(1, odd)
    await transfer(it, odd)
    assert backups < await backups_after(2)
    status = await it.ask()
    [note] = status.notes
    assert status.verdict == "SAFE"
    assert odd.node.gauges()["backup_setup_ok"] == 0
    assert [host for host in it.world.hosts if host.config.node.id in note.cause] == [odd]

    for host, days in ((first, 90), (second, 1)):
        keep(1, host)
        await asyncio.sleep(5)
        assert recorded_days(it) == days
    assert not (await it.ask()).notes
    assert odd.node.gauges()["backup_setup_ok"] == 1
    assert not backups & await backups_after(2)


@pytest.mark.integration
@simulated
async def test_a_backup_does_not_replace_a_deleted_record_with_a_shorter_limit(it):
    leader, *_ = await three_voters(it)
    keep(2, leader)
    await asyncio.sleep(5)
    [record] = it.keys("cluster/config.json")
    del it.world.storage.objects[record]
    leader.node.host.protector.request_backup()
    await asyncio.sleep(8)
    assert recorded_days(it) == 90


@pytest.mark.integration
@simulated
async def test_the_last_report_of_a_failed_leader_counts_until_its_removal(it):
    leader, *followers = await three_voters(it)
    keep(2, *followers)
    leader.crash(loses_power=True)
    await asyncio.sleep(25)
    assert recorded_days(it) == 90
    await it.call("member_remove", leader.config.node.id)
    await asyncio.sleep(5)
    assert recorded_days(it) == 2


@pytest.mark.integration
@pytest.mark.parametrize(("third", "days"), [("down", 2), ("old release", 2), ("polls fail", 90)])
@simulated
async def test_a_voter_without_a_report(it, third, days):
    """It holds nothing back, unless it runs and has yet to respond."""
    first, second, other = await three_voters(it)
    watch = other.node.life_cycle.peer_watch
    report = watch.who

    def who():
        if third == "polls fail":
            raise Unavailable("too many requests")
        return {name: value for name, value in report().items() if name != "backup_setup"}

    watch.who = who
    if third == "down":
        other.crash(loses_power=True)
    await transfer(it, second)
    keep(2, first, second)
    await asyncio.sleep(20)
    assert recorded_days(it) == days
    assert not (await it.ask()).notes


async def recover_on_a_node_that_keeps_two_days(it):
    """Lose the disks of `three_voters`, and restore one node. Return it, and the two that are still down."""
    hosts = odd, *_ = await three_voters(it)
    keep(2, odd)
    for host in hosts:
        host.crash(loses_power=True)
        host.disk = SimDisk()

    it.world.restore(odd.disk, odd.config)
    await odd.boot()
    await asyncio.sleep(15)
    return hosts


@pytest.mark.integration
@simulated
async def test_a_recovered_node_lowers_no_limit_before_its_peers_agree(it):
    """Bug: as the sole voter, it lowered the record immediately."""
    _, *others = await recover_on_a_node_that_keeps_two_days(it)
    assert recorded_days(it) == 90

    await asyncio.gather(*(host.boot() for host in others))
    await it.until_safe()
    await asyncio.sleep(5)
    assert recorded_days(it) == 90

    keep(2, *others)
    await asyncio.sleep(5)
    assert recorded_days(it) == 2


@pytest.mark.integration
@simulated
async def test_init_cluster_lowers_no_limit(it):
    hosts = odd, *_ = await three_voters(it)
    keep(2, odd)
    for host in hosts:
        host.crash(loses_power=True)

    own, process = odd.config.node, odd.power_on()
    request = InitRequest(own.data_dir, own.id, own.advertise, segment_bytes=16384, new_timeline=True)
    await process.call(init_cluster(odd.env(process), request))
    odd.crash(loses_power=False)
    await odd.boot()
    await asyncio.sleep(15)

    assert odd.node.replica.raft.is_sole_voter
    assert recorded_days(it) == 90


@pytest.mark.integration
@simulated
async def test_restore_if_missing_lowers_no_limit(it):
    await three_voters(it)
    hosts = odd, *_ = it.world.hosts
    keep(2, odd)
    for host in hosts:
        host.crash(loses_power=True)
        host.disk = SimDisk()
        backup = replace(host.config.backup, restore_if_missing=True)
        host.config = replace(host.config, backup=backup, raft=replace(host.config.raft, auto_promote=False))

    await asyncio.gather(*(host.boot() for host in hosts))
    await asyncio.sleep(30)

    assert odd.node.replica.raft.is_sole_voter
    assert recorded_days(it) == 90


@pytest.mark.integration
@simulated
async def test_a_recovered_node_warns_and_waits_until_an_outdated_peers_is_corrected(it, caplog):
    odd, *others = await recover_on_a_node_that_keeps_two_days(it)
    warning = next(text for text in caplog.messages if "keep_full_days" in text and "[node] peers" in text)
    assert all(host.config.node.id in warning for host in others)

    odd.process.run(odd.node.take_config, replace(odd.config, node=replace(odd.config.node, peers={})))
    await asyncio.sleep(5)

    assert recorded_days(it) == 2


@pytest.mark.integration
@simulated
async def test_a_sole_voter_waits_for_neither_a_removed_member_nor_a_held_learner(it):
    odd, removed, held = await recover_on_a_node_that_keeps_two_days(it)

    await it.call("member_add", removed.config.node.id, removed.address)
    await it.call("member_remove", removed.config.node.id)
    await odd.process.call(odd.node.member_add(held.config.node.id, held.address, learner=True))
    await asyncio.sleep(5)

    assert recorded_days(it) == 2


@pytest.mark.integration
@simulated
async def test_the_report_of_a_learner_still_counts_after_the_promotion_of_another(it):
    odd, agreeing, keeping_more = await recover_on_a_node_that_keeps_two_days(it)
    await odd.stop()
    odd.config = replace(odd.config, raft=replace(odd.config.raft, auto_promote=False))
    await asyncio.gather(odd.boot(), agreeing.boot(), keeping_more.boot())
    keep(2, agreeing)
    await asyncio.sleep(15)

    await it.call("member_promote", agreeing.config.node.id)
    await asyncio.sleep(5)

    assert recorded_days(it) == 90


@pytest.mark.integration
@simulated
async def test_a_learner_that_was_down_is_awaited_after_its_promotion(it):
    async def lost_poll(replica, node_id, address):
        return Problem("contact", "the response was lost", "")

    odd, *others = await recover_on_a_node_that_keeps_two_days(it)
    odd.node.host.formation.probe_member = lost_poll
    for host in others:
        await it.call("member_add", host.config.node.id, host.address)
    await asyncio.sleep(10)

    await asyncio.gather(*(host.boot() for host in others))
    await until(lambda: len(odd.node.replica.raft.voters) == 3)
    await asyncio.sleep(5)

    assert recorded_days(it) == 90
