"""rejoin: which state a node may give up, and what happens to the node."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from neumann.errors import BadInput
from neumann.node.discovery.states import DiskState, PeerReport
from neumann.node.lifecycle.departure import departure_of_disk
from neumann.node.lifecycle.rejoin_refusal import consenting_leader, refusal, strays
from neumann.node.replica.peers import SILENT_TIMEOUTS
from tests.node.discovery.reports import ALL, FOREIGN, NEW, OLD, leader
from tests.support.nodes import (
    Running,
    cluster,
    config_of,
    keys_of,
    leads,
    one_node,
    refused_for,
    rounds,
    start,
    write_rows,
)
from tests.support.polling import until

pytestmark = pytest.mark.integration

VOTER_DISK = DiskState(has_member_state=True, history=OLD)
SOLE = VOTER_DISK._replace(sole_voter=True)


def allowed(on_disk: DiskState, *reports: PeerReport, is_stopped: bool = False) -> bool:
    return refusal(on_disk, "n1", {a.node_id: a for a in reports}, is_stopped=is_stopped) is None


def test_a_state_that_the_leader_does_not_need_may_go() -> None:
    assert allowed(VOTER_DISK, leader()._replace(spares=frozenset({"n1", "n3"})))
    removed = leader()._replace(members=frozenset({"n2", "n3"}), members_index=7)
    assert allowed(VOTER_DISK, removed), "it was removed"


def test_a_new_learner_does_not_prove_a_removal() -> None:
    """Bug: a new learner knows only the configuration with which the cluster began. One of two voters was not
    in it yet and gave up its state, so nobody could be elected any more."""
    voters = frozenset({"n1", "n2", "n3"})
    learner = PeerReport(
        "n3", has_member_state=True, history=OLD, leader="n2", leader_address="h:2", members=frozenset({"n2"})
    )
    needed = leader()._replace(members=voters, members_index=9)
    on_disk = VOTER_DISK._replace(members_index=9)
    assert not allowed(on_disk, learner)
    assert not allowed(on_disk, learner, needed)
    assert not allowed(on_disk, learner._replace(members_index=5))
    assert not allowed(on_disk._replace(members_index=0), learner, is_stopped=True)


def test_a_state_that_the_leader_needs_stays() -> None:
    needed = leader()._replace(members=ALL, spares=frozenset({"n3"}))
    refused = refusal(VOTER_DISK, "n1", {"n2": needed}, is_stopped=True)
    assert refused is not None
    assert refused.exit_code == 9
    assert "n2 is the leader" in refused.message
    assert refused.remedy


@pytest.mark.parametrize("on_disk", [VOTER_DISK, SOLE])
def test_a_state_may_go_if_another_history_is_served(on_disk: DiskState) -> None:
    assert allowed(on_disk, leader(history=NEW))


STRAY = leader(history=FOREIGN, lists_us=False)._replace(sole_voter=True)


@pytest.mark.parametrize(
    ("on_disk", "report", "is_stray"),
    [
        pytest.param(VOTER_DISK, STRAY, True, id="started without peers"),
        pytest.param(VOTER_DISK, STRAY._replace(lists_us=True), False, id="expects this node"),
        pytest.param(VOTER_DISK, STRAY._replace(sole_voter=False), False, id="has other voters"),
        pytest.param(VOTER_DISK, STRAY._replace(history=NEW), False, id="restored from this cluster"),
        pytest.param(SOLE, STRAY, False, id="beside a sole voter"),
        pytest.param(DiskState(history=OLD), STRAY, False, id="beside a node without a vote"),
    ],
)
def test_which_peer_is_a_stray(on_disk: DiskState, report: PeerReport, is_stray: bool) -> None:
    assert strays(on_disk, {"n2": report}) == (["n2"] if is_stray else [])


def test_a_state_stays_without_another_leader() -> None:
    voting = PeerReport("n2", has_member_state=True, history=OLD, peers=ALL)
    assert not allowed(VOTER_DISK, voting)
    assert not allowed(VOTER_DISK, voting, is_stopped=True), "it may vote with this node"
    assert not allowed(VOTER_DISK)
    assert not allowed(VOTER_DISK, voting._replace(leader="n1", leader_address="h:1"))


def test_only_a_stopped_node_of_a_stopped_cluster_needs_no_consent() -> None:
    assert allowed(VOTER_DISK, is_stopped=True)
    assert not allowed(SOLE, is_stopped=True), "the only voter's state is the cluster"


def test_the_leader_of_the_same_history_has_to_agree() -> None:
    spares, needs = leader("n2")._replace(spares=frozenset({"n1"})), leader("n3")
    assert consenting_leader(VOTER_DISK, "n1", {"n2": needs, "n3": spares}) is spares
    assert consenting_leader(VOTER_DISK, "n1", {"n3": needs}) is needs, "it may have been removed"
    assert consenting_leader(VOTER_DISK, "n1", {"n2": spares, "n3": leader(history=NEW)}) is None
    assert consenting_leader(VOTER_DISK._replace(has_member_state=False), "n1", {"n2": spares}) is None, (
        "it has no vote to lose"
    )
    assert consenting_leader(VOTER_DISK, "n1", {}) is None


def _leader(running: list[Running]) -> Running:
    return next(one for one in running if leads(one.node))


async def test_a_follower_rejoins_and_votes_with_a_new_storage(
    tmp_path: Path,
) -> None:
    """The new state needs a storage id of its own, although the process has drawn one for its first join."""
    async with cluster(tmp_path) as running:
        leading = _leader(running)
        one = next(other for other in running if other is not leading)
        await write_rows(leading.node, range(20))
        replica = leading.node.replica
        assert replica is not None
        assert one.node.replica is not None
        old = one.node.replica.identity.storage_id
        node_id = one.node.config.node.id
        await until(lambda: node_id in replica.membership.spares(), "it can be spared")
        with pytest.raises(BadInput, match="data directory of this node"):
            await one.node.rejoin(str(tmp_path / "another"))
        result = await one.node.rejoin(str(tmp_path / node_id))
        assert (Path(result["path"]) / "raft" / "vote").exists()

        def votes_again() -> bool:
            named = replica.raft.configuration.member(node_id)
            assert named is not None
            again = one.node.replica
            return (
                again is not None and named.role == "voter" and named.storage_id == again.identity.storage_id
            )

        await until(votes_again, "it votes again")
        assert one.node.replica is not None
        assert one.node.replica.identity.storage_id != old
        assert await keys_of(one.node) == [f"{n:05d}" for n in range(20)]


async def test_a_learner_that_gives_up_its_state_is_not_promoted(tmp_path: Path) -> None:
    """Bug: a learner was promoted while it gave up its state. One of two voters was then gone, and nobody
    could be elected any more."""
    async with cluster(tmp_path) as running:
        leading = _leader(running)
        one = next(other for other in running if other is not leading)
        config = one.node.config
        running.remove(one)
        await one.stop()
        shutil.rmtree(config.node.data_dir)
        running.append(again := await start(config))
        await until(lambda: again.node.replica is not None, "it has joined")
        own = again.node.paths
        going = departure_of_disk(again.node.env.disk, own, config.node.id)
        result = await leading.node.call("leave", [*going])
        assert result == {"text": ""}
        assert leading.node.replica is not None
        raft = leading.node.replica.raft

        def votes() -> bool:
            named = raft.configuration.member(config.node.id)
            return named is not None and (named.role, named.storage_id) == ("voter", going.storage_id)

        silence_s = SILENT_TIMEOUTS * config.raft.election_timeout_ms / 1000
        await asyncio.sleep(2 * silence_s)
        await rounds(leading.node.replica)
        assert not votes()
        assert again.node.replica is not None
        running.remove(again)
        await again.stop()
        running.append(await start(config))
        await until(votes, "it votes: it did not go")


async def test_a_cancelled_rejoin_is_still_finished(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: an embedding program may cancel a rejoin after a time limit. If the replica was already closed
    then, nothing opened it again, and the node did not join either."""
    async with cluster(tmp_path) as running:
        leading = _leader(running)
        one = next(other for other in running if other is not leading)
        old, replica = one.node.replica, leading.node.replica
        assert old is not None
        assert replica is not None
        await until(lambda: one.node.config.node.id in replica.membership.spares(), "it can be spared")
        closing, closed = asyncio.Event(), asyncio.Event()
        stop = old.stop

        async def stop_late() -> None:
            closing.set()
            await closed.wait()
            await stop()

        monkeypatch.setattr(old, "stop", stop_late)
        rejoining = asyncio.create_task(one.node.rejoin())
        await closing.wait()
        rejoining.cancel()
        with pytest.raises(asyncio.CancelledError):
            await rejoining
        closed.set()
        await until(lambda: one.node.replica not in (None, old), "it is a member again")
        assert one.node.replica is not None
        assert one.node.replica.identity.storage_id != old.identity.storage_id, "it went on"


async def test_the_last_copy_stays(tmp_path: Path) -> None:
    async with one_node(config_of(tmp_path)) as node:
        with refused_for("only_voter"):
            await node.rejoin()
        assert leads(node)


async def test_a_leader_and_a_needed_voter_stay(tmp_path: Path) -> None:
    async with cluster(tmp_path) as running:
        leading = _leader(running)
        with refused_for("no_other_leader"):
            await leading.node.rejoin()
        lost, one = (other for other in running if other is not leading)
        running.remove(lost)
        await lost.stop()
        replica = leading.node.replica
        assert replica is not None
        await until(lambda: one.node.config.node.id not in replica.membership.spares(), "it is needed")
        with refused_for("no_majority"):
            await one.node.rejoin()
        await write_rows(one.node, range(3))
