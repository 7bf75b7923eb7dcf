"""A caller asks any member for a backup, and gets that backup or the reason why there is none."""

import asyncio

import pytest

from neumann.errors import BadInput, NeumannError, OutcomeUnknown, RefusedByState, Unavailable
from tests.node.protection.simulated import simulated

pytestmark = pytest.mark.integration


def back_up(host, name=""):
    """Run the operation behind `POST /admin/backup?wait=true` on this host."""
    return host.process.call(host.node.admin.run("backup_now", name=name, wait=True, timeout_s=600.0))


def named_backups(cluster):
    """Return the name and the id of each backup that has a name."""
    return sorted((backup.name, backup.id) for backup in cluster.repository().backups() if backup.name)


@simulated
async def test_a_follower_returns_the_complete_backup(cluster):
    await cluster.start(nodes=3)
    await cluster.world.write()

    reply = await back_up(cluster.follower(), "before-upgrade")

    assert named_backups(cluster) == [("before-upgrade", reply["id"])]
    assert reply["rows"] == 1
    await cluster.assert_recovers()


@simulated
async def test_sixteen_callers_get_one_backup_for_each_name(cluster):
    await cluster.start(nodes=3)
    names = ["a", "b", "c", ""] * 4

    calls = (back_up(cluster.follower(), name) for name in names)
    outcomes = await asyncio.gather(*calls, return_exceptions=True)

    taken = [outcome for outcome in outcomes if isinstance(outcome, dict)]
    assert sorted(reply["name"] for reply in taken) == ["", "", "", "", "a", "b", "c"]
    assert named_backups(cluster) == sorted((reply["name"], reply["id"]) for reply in taken if reply["name"])
    assert all(isinstance(outcome, dict | RefusedByState) for outcome in outcomes)
    assert not await cluster.problem_steps()


@pytest.mark.parametrize(("name", "refusal"), [("used", RefusedByState), ("latest", BadInput)])
@simulated
async def test_a_refused_name_is_not_a_failed_backup(cluster, name, refusal):
    await cluster.start()
    leader = cluster.world.leader()
    await back_up(leader, "used")
    before = cluster.manifests()

    with pytest.raises(refusal):
        await back_up(leader, name)

    assert not await cluster.problem_steps()
    assert cluster.manifests() == before


@simulated
async def test_a_failed_upload_is_reported_and_leaves_the_name_free(cluster):
    await cluster.start()
    leader = cluster.world.leader()
    cluster.world.storage.fail("put", "snapshots/*")

    with pytest.raises(NeumannError):
        await back_up(leader, "again")
    reply = await back_up(leader, "again")

    assert named_backups(cluster) == [("again", reply["id"])]


@simulated
async def test_a_failing_verification_does_not_hold_up_a_request(cluster):
    """Bug: the leader repeated the verification instead, and the caller waited for its whole time limit."""
    await cluster.start()
    leader = cluster.world.leader()
    cluster.world.storage.fail("put", "records/check/*", times=10_000)
    await back_up(leader, "first")

    reply = await asyncio.wait_for(back_up(leader, "second"), 60)

    assert ("second", reply["id"]) in named_backups(cluster)
    assert leader.node.replica.metrics.protected.failures["backup-verify"]


@simulated
async def test_an_unreadable_repository_ends_the_wait(cluster, caplog):
    """Bug: only the caller learned that its request was withdrawn, so after a closed console, nobody did."""
    await cluster.start()
    cluster.world.storage.fail("list", times=10_000)
    await asyncio.sleep(5)
    assert await cluster.problem_steps()

    with pytest.raises(RefusedByState, match="no backup was taken") as refusal:
        await back_up(cluster.world.leader())
    assert refusal.value.message in caplog.text


@pytest.mark.release
@simulated
async def test_a_request_outlasts_the_wait_of_its_caller(cluster):
    """The console's button relies on this, because it waits for only 30 s."""
    await cluster.start(nodes=3)
    await cluster.world.write()
    follower = cluster.follower()
    before = len(cluster.repository().backups())
    cluster.world.storage.is_down = True
    await asyncio.sleep(30)

    with pytest.raises(OutcomeUnknown):
        await follower.process.call(follower.node.admin.run("backup_now", wait=True, timeout_s=1.0))

    await asyncio.sleep(30)
    cluster.world.storage.is_down = False
    await asyncio.sleep(120)
    assert len(cluster.repository().backups()) == before + 1


@simulated
async def test_a_change_of_the_leader_ends_the_wait(cluster):
    await cluster.start(nodes=3)
    leader, follower = cluster.world.leader(), cluster.follower()
    cluster.world.link.latency_s = 1.0  # The backup takes longer than the transfer.

    waiting = asyncio.ensure_future(back_up(leader))
    await asyncio.sleep(0.5)
    await leader.process.call(leader.node.admin.run("leader_transfer", to=follower.config.node.id))

    with pytest.raises((OutcomeUnknown, Unavailable), match="has changed"):
        await asyncio.wait_for(waiting, 30)
