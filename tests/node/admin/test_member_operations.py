"""member-add, member-promote, member-remove and leader-transfer, on any node, and what each refuses."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from neumann.errors import BadInput, NotFound, NotLeader, OutcomeUnknown, Unavailable
from neumann.node.admin.members import leader_transfer
from neumann.node.forwarding import FORWARDED_WRITE
from neumann.node.replica.responses import FutureSink
from neumann.node.status.members import heard_lately
from tests.support.nodes import (
    Running,
    cluster,
    config_of,
    keys_of,
    leads,
    one_node,
    put,
    refused_for,
    start,
    suspend_election_timeouts,
    write_rows,
)
from tests.support.polling import until
from tests.support.ports import free_ports


def _leader(running: list[Running]) -> Running:
    return next(one for one in running if leads(one.node))


def _followers(running: list[Running]) -> list[Running]:
    return [one for one in running if not leads(one.node)]


def _id(one: Running) -> str:
    return one.node.config.node.id


async def _caught_up(running: list[Running], node_id: str) -> None:
    """Wait until the leader says that the node has caught up."""

    def holds() -> bool:
        replica = _leader(running).node.replica
        return replica is not None and replica.membership.has_caught_up(node_id)

    await until(holds, f"{node_id} has caught up")


def _heard(one: Running) -> set[str]:
    assert one.node.replica is not None
    return heard_lately(one.node.replica)


async def _roles(one: Running) -> dict[str, str]:
    return {member["node_id"]: member["role"] for member in (await one.node.admin.run("members"))["members"]}


@pytest.mark.integration
async def test_a_fourth_node_is_added_stays_learner_is_promoted_and_removed(tmp_path: Path) -> None:
    async with cluster(tmp_path) as running:
        follower = _followers(running)[0].node
        await write_rows(follower, range(20))
        (port,) = free_ports(1)
        address = f"127.0.0.1:{port}"
        result = await follower.member_add("n4", address, learner=True)
        member = next(member for member in result["members"] if member["node_id"] == "n4")
        assert (member["role"], member["joined"], result["voters_wanted"]) == ("learner", False, 3)
        with refused_for("not_joined"):
            await follower.member_promote("n4")
        with refused_for("is_member"):
            await follower.member_add("n4", address)
        with refused_for("address_in_use"):
            await follower.member_add("n5", address)
        config = config_of(tmp_path, "n4", {**follower.config.node.peers, "n4": address})
        running.append(await start(config))
        await until(lambda: running[-1].node.replica is not None, "it has joined")
        await until(lambda: running[-1].node.applied_index > 0, "it applies")
        await _caught_up(running, "n4")
        assert (await _roles(running[0]))["n4"] == "learner", "it is held"
        result = await running[-1].node.member_promote("n4")
        assert sum(member["role"] in ("leader", "voter") for member in result["members"]) == 4
        with refused_for("is_voter"):
            await follower.member_promote("n4")
        result = await follower.member_remove("n4")
        assert list(result["removed"]) == ["n4"]
        assert "n4" not in await _roles(running[0])
        await until(
            lambda: "n4 was removed" in running[-1].node.serving()[1], "it says why it does not serve"
        )
        with pytest.raises(Unavailable, match="n4 was removed"):
            await running[-1].node.write(put("x"))
        await write_rows(follower, range(20, 30))
        await follower.member_add("n4", address)
        await until(lambda: running[-1].node.serving()[0], "taken in again, with the disk that it has")
        assert await keys_of(running[-1].node) == [f"{n:05d}" for n in range(30)]


@pytest.mark.integration
async def test_a_leader_that_is_removed_hands_over_and_reports_why_it_does_not_serve(tmp_path: Path) -> None:
    async with cluster(tmp_path) as running:
        leader = _leader(running)
        rest = _followers(running)
        result = await rest[0].node.member_remove(_id(leader))
        assert list(result["removed"]) == [_id(leader)]
        await until(lambda: any(leads(one.node) for one in rest), "another leads")
        await until(lambda: "was removed" in leader.node.serving()[1], "it says why")
        assert set(await _roles(rest[1])) == {_id(one) for one in rest}
        await write_rows(rest[0].node, range(5))
        term = rest[0].node.replica.raft.term  # type: ignore[union-attr]
        own = leader.node.config.node
        announced = await _leader(rest).node.call("announce", [own.id, b"n" * 16, own.listen])
        assert not announced["accepted"] and "removed" in announced["text"], "it is remembered"
        assert rest[0].node.replica.raft.term == term  # type: ignore[union-attr]


@pytest.mark.integration
async def test_leader_transfer_makes_the_wanted_voter_the_leader(tmp_path: Path) -> None:
    async with cluster(tmp_path) as running:
        suspend_election_timeouts(running)
        for heir in _followers(running):
            result = await heir.node.leader_transfer(_id(heir))
            assert result["leader"] == _id(heir)
            await until(lambda heir=heir: leads(heir.node), "it leads")  # type: ignore[misc]
        assert (await heir.node.leader_transfer(_id(heir)))["leader"] == _id(heir)


async def test_a_transfer_continues_at_the_node_that_won_the_election(tmp_path: Path) -> None:
    """Bug: another node won the election. The old leader already followed it, but went on waiting for the
    wanted one until the request timed out."""
    async with cluster(tmp_path) as running:
        suspend_election_timeouts(running)
        wanted, winner = _followers(running)
        replica = _leader(running).node.replica
        assert replica is not None
        transfer_to = replica.raft.transfer_to
        with patch.object(replica.raft, "transfer_to", lambda _: transfer_to(_id(winner))):
            async with asyncio.timeout(10.0):
                result = await wanted.node.leader_transfer(_id(wanted), timeout_s=60.0)
        assert result["leader"] == _id(wanted)


@pytest.mark.integration
async def test_a_transfer_without_a_known_end_is_unknown(tmp_path: Path) -> None:
    """Bug: the answer said that nothing was done, while the wanted node was being elected."""
    async with cluster(tmp_path) as running:
        suspend_election_timeouts(running)
        leader, (wanted, _) = _leader(running), _followers(running)
        assert leader.node.replica is not None
        with pytest.raises(OutcomeUnknown, match=_id(wanted)):
            await leader_transfer(leader.node.replica, _id(wanted), 0.0)
        await until(lambda: leads(wanted.node), "it takes over")


async def test_a_refused_request_changes_nothing(tmp_path: Path) -> None:
    async with one_node(config_of(tmp_path)) as node:
        before = await node.admin.run("members")
        with refused_for("only_voter"):
            await node.member_remove("n1")
        for unknown in (node.member_remove("n9"), node.member_promote("n9"), node.leader_transfer("n9")):
            with pytest.raises(NotFound, match="n9 is not a member; the members are n1"):
                await unknown
        for bad in (node.member_add("n/2", "h:1"), node.member_add("n2", "nowhere")):
            with pytest.raises(BadInput):
                await bad
        after = await node.admin.run("members")
        assert (after["index"], len(after["members"])) == (before["index"], 1)


async def test_one_change_at_a_time(tmp_path: Path) -> None:
    async with cluster(tmp_path) as running:
        suspend_election_timeouts(running)  # The leader must outlast its quorum.
        leader = _leader(running)
        assert leader.node.replica is not None
        for one in _followers(running):
            running.remove(one)
            await one.stop()
        raft = leader.node.replica.raft
        configuration = raft.configuration
        leader.node.replica.proposer.propose_now(configuration)
        with pytest.raises(Unavailable, match="another membership change"):
            await leader.node.call("admin.member_add", [{"id": "n9", "address": "127.0.0.1:9"}])


@pytest.mark.integration
async def test_a_removal_that_would_leave_no_majority_is_refused(tmp_path: Path) -> None:
    async with cluster(tmp_path) as running:
        leader = _leader(running)
        lost, left = _followers(running)
        running.remove(lost)
        await lost.stop()
        await until(lambda: _id(lost) not in _heard(leader), "it is silent")
        with refused_for("no_majority"):
            await left.node.member_remove(_id(left))
        result = await left.node.member_remove(_id(lost))
        assert list(result["removed"]) == [_id(lost)]


async def test_without_auto_promote_a_learner_waits_for_the_operator(tmp_path: Path) -> None:
    (first, second) = free_ports(2)
    peers = {"n1": f"127.0.0.1:{first}", "n2": f"127.0.0.1:{second}"}
    configs = [config_of(tmp_path, node_id, peers) for node_id in peers]
    configs = [replace(c, raft=replace(c.raft, auto_promote=False)) for c in configs]
    running = [await start(config) for config in configs]
    try:
        await until(
            lambda: running[1].node.replica is not None and leads(running[0].node), "both are members"
        )
        await _caught_up(running, "n2")
        assert (await _roles(running[1]))["n2"] == "learner"
        result = await running[1].node.member_promote("n2")
        assert [member["role"] for member in result["members"]] == ["leader", "voter"]
    finally:
        for one in running:
            await one.stop()


async def test_a_forwarded_write_is_never_sent_on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: two nodes that each took the other for the leader passed a request to and fro until it timed
    out."""
    params = [put("k")]
    async with cluster(tmp_path) as running:
        one, other = _followers(running)
        with pytest.raises(NotLeader):
            await one.node.env.net.call(other.node.config.node.listen, FORWARDED_WRITE, params, 5.0)

        async def never(*_: object) -> None:
            raise AssertionError("sent on")

        monkeypatch.setattr(other.node.env.net, "call", never)
        sink = FutureSink()
        other.node.submit_forwarded(sink, 0, params)
        with pytest.raises(NotLeader):
            await sink.future
        monkeypatch.undo()
        await one.node.write(put("k", 7))
        assert await other.node.get("t", "k") is not None
