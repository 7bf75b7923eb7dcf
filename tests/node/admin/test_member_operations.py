"""`member-add`, `member-promote`, `member-remove` and `leader-transfer` work on any node, or refuse with a
reason.

`cluster` runs three real nodes in this process, each as a `Running` with its `node`, and stops those that are
in the list at the end. `refused_for(reason)` expects RefusedByState with that reason. `node.serving()`
returns (whether the node serves, the reason if it does not, the remedy).
"""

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
    return next(server for server in running if leads(server.node))


def _followers(running: list[Running]) -> list[Running]:
    return [server for server in running if not leads(server.node)]


def _id(server: Running) -> str:
    return server.node.config.node.id


async def _wait_until_caught_up(running: list[Running], node_id: str) -> None:
    """Wait until the leader reports that the node has caught up."""

    def has_caught_up() -> bool:
        replica = _leader(running).node.replica
        return replica is not None and replica.membership.has_caught_up(node_id)

    await until(has_caught_up, f"{node_id} has caught up")


def _recently_heard_by(server: Running) -> set[str]:
    assert server.node.replica is not None
    return heard_lately(server.node.replica)


async def _roles(server: Running) -> dict[str, str]:
    """Return the role of each member, as this node reports it."""
    return {
        member["node_id"]: member["role"] for member in (await server.node.admin.run("members"))["members"]
    }


@pytest.mark.integration
async def test_a_fourth_node_is_added_stays_learner_is_promoted_and_removed(tmp_path: Path) -> None:
    async with cluster(tmp_path) as running:
        follower = _followers(running)[0].node
        await write_rows(follower, range(20))

        # Add n4 before it runs. It can neither be promoted nor added again, and its address is taken.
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

        # It joins, and stays a learner although it has caught up.
        config = config_of(tmp_path, "n4", {**follower.config.node.peers, "n4": address})
        fourth = await start(config)
        running.append(fourth)
        await until(lambda: fourth.node.replica is not None, "it has joined")
        await until(lambda: fourth.node.applied_index > 0, "it applies")
        await _wait_until_caught_up(running, "n4")
        assert (await _roles(running[0]))["n4"] == "learner", "it is not promoted automatically"

        # Promote it.
        result = await fourth.node.member_promote("n4")
        assert sum(member["role"] in ("leader", "voter") for member in result["members"]) == 4
        with refused_for("is_voter"):
            await follower.member_promote("n4")

        # Remove it. It then refuses requests, and says why.
        result = await follower.member_remove("n4")
        assert list(result["removed"]) == ["n4"]
        assert "n4" not in await _roles(running[0])
        await until(lambda: "n4 was removed" in fourth.node.serving()[1], "it says why it does not serve")
        with pytest.raises(Unavailable, match="n4 was removed"):
            await fourth.node.write(put("x"))

        # Add it again. It catches up on the writes that it has missed.
        await write_rows(follower, range(20, 30))
        await follower.member_add("n4", address)
        await until(lambda: fourth.node.serving()[0], "taken in again, with the disk that it has")
        assert await keys_of(fourth.node) == [f"{n:05d}" for n in range(30)]


@pytest.mark.integration
@pytest.mark.parametrize("is_held", [False, True], ids=["added", "added as a learner"])
async def test_an_embedded_leader_would_promote_a_fourth_that_its_peers_lack(tmp_path: Path, is_held) -> None:
    """Bug: only the leader's `peers` counted, so an instance that `member_add` had added was never ready."""
    async with cluster(tmp_path) as running:
        leader = _leader(running).node
        await write_rows(leader, range(1))  # The cluster's last change of members is then committed.
        (port,) = free_ports(1)
        address = f"127.0.0.1:{port}"

        await leader.member_add("n4", address, learner=is_held)
        assert leader.replica.membership.unpaired_learner() is None, "it does not run yet"
        running.append(await start(config_of(tmp_path, "n4", {**leader.config.node.peers, "n4": address})))

        def answer_once_caught_up():
            membership = _leader(running).node.replica.membership
            return membership.has_caught_up("n4") and [membership.unpaired_learner()]

        assert await until(answer_once_caught_up, "n4 has caught up") == [None if is_held else "n4"]


@pytest.mark.integration
async def test_a_leader_that_is_removed_hands_over_and_reports_why_it_does_not_serve(tmp_path: Path) -> None:
    async with cluster(tmp_path) as running:
        leader = _leader(running)
        rest = _followers(running)

        result = await rest[0].node.member_remove(_id(leader))
        assert list(result["removed"]) == [_id(leader)]

        await until(lambda: any(leads(server.node) for server in rest), "another leads")
        await until(lambda: "was removed" in leader.node.serving()[1], "it says why")
        assert set(await _roles(rest[1])) == {_id(server) for server in rest}
        await write_rows(rest[0].node, range(5))

        # If it announces itself with a new disk, it is refused, and causes no election.
        term = rest[0].node.replica.raft.term  # type: ignore[union-attr]
        removed = leader.node.config.node
        new_storage_id = b"n" * 16
        response = await _leader(rest).node.call("announce", [removed.id, new_storage_id, removed.listen])
        assert not response["accepted"], "it is remembered"
        assert "removed" in response["text"], "it is remembered"
        assert rest[0].node.replica.raft.term == term  # type: ignore[union-attr]


@pytest.mark.integration
async def test_leader_transfer_makes_the_wanted_voter_the_leader(tmp_path: Path) -> None:
    async with cluster(tmp_path) as running:
        suspend_election_timeouts(running)
        for successor in _followers(running):
            result = await successor.node.leader_transfer(_id(successor))
            assert result["leader"] == _id(successor)
            await until(lambda successor=successor: leads(successor.node), "it leads")  # type: ignore[misc]

        # A transfer to the current leader succeeds too.
        assert (await successor.node.leader_transfer(_id(successor)))["leader"] == _id(successor)


async def test_a_transfer_continues_at_the_node_that_won_the_election(tmp_path: Path) -> None:
    """Bug: another node won the election. The old leader already followed it, but kept waiting for the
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
    """Bug: the response said that nothing was done, while the wanted node was being elected."""
    async with cluster(tmp_path) as running:
        suspend_election_timeouts(running)
        leader = _leader(running)
        wanted, _ = _followers(running)
        assert leader.node.replica is not None

        with pytest.raises(OutcomeUnknown, match=_id(wanted)):
            await leader_transfer(leader.node.replica, _id(wanted), 0.0)  # a timeout of zero
        await until(lambda: leads(wanted.node), "it takes over")


async def test_a_refused_request_changes_nothing(tmp_path: Path) -> None:
    async with one_node(config_of(tmp_path)) as node:
        before = await node.admin.run("members")

        with refused_for("only_voter"):
            await node.member_remove("n1")
        for request_for_unknown_node in (
            node.member_remove("n9"),
            node.member_promote("n9"),
            node.leader_transfer("n9"),
        ):
            with pytest.raises(NotFound, match="n9 is not a member; the members are n1"):
                await request_for_unknown_node
        for invalid_request in (node.member_add("n/2", "h:1"), node.member_add("n2", "nowhere")):
            with pytest.raises(BadInput):
                await invalid_request

        after = await node.admin.run("members")
        assert after["index"] == before["index"]
        assert len(after["members"]) == 1


async def test_one_change_at_a_time(tmp_path: Path) -> None:
    async with cluster(tmp_path) as running:
        suspend_election_timeouts(running)  # The leader must outlast its quorum.
        leader = _leader(running)
        assert leader.node.replica is not None
        for server in _followers(running):
            running.remove(server)
            await server.stop()

        # Without the followers, this change stays uncommitted.
        raft = leader.node.replica.raft
        configuration = raft.configuration
        leader.node.replica.proposer.propose_now(configuration)
        with pytest.raises(Unavailable, match="another membership change"):
            await leader.node.call("admin.member_add", [{"id": "n9", "address": "127.0.0.1:9"}])


@pytest.mark.integration
async def test_a_removal_that_would_leave_no_majority_is_refused(tmp_path: Path) -> None:
    async with cluster(tmp_path) as running:
        leader = _leader(running)
        stopped, remaining = _followers(running)
        running.remove(stopped)
        await stopped.stop()
        await until(lambda: _id(stopped) not in _recently_heard_by(leader), "it is silent")

        with refused_for("no_majority"):
            await remaining.node.member_remove(_id(remaining))

        result = await remaining.node.member_remove(_id(stopped))
        assert list(result["removed"]) == [_id(stopped)]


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
        await _wait_until_caught_up(running, "n2")
        assert (await _roles(running[1]))["n2"] == "learner"

        result = await running[1].node.member_promote("n2")
        assert [member["role"] for member in result["members"]] == ["leader", "voter"]
    finally:
        for server in running:
            await server.stop()


async def test_a_forwarded_write_is_never_sent_on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: two nodes that each took the other for the leader passed a request back and forth until it timed
    out.
    """
    params = [put("k")]
    async with cluster(tmp_path) as running:
        sender, other = _followers(running)
        with pytest.raises(NotLeader):
            await sender.node.env.net.call(other.node.config.node.listen, FORWARDED_WRITE, params, 5.0)

        # The refusal needs no call to the leader.
        async def fail_if_called(*_: object) -> None:
            raise AssertionError("sent on")

        monkeypatch.setattr(other.node.env.net, "call", fail_if_called)
        sink = FutureSink()
        other.node.submit_forwarded(sink, 0, params)
        with pytest.raises(NotLeader):
            await sink.future

        # An ordinary write is still forwarded.
        monkeypatch.undo()
        await sender.node.write(put("k", 7))
        assert await other.node.get("t", "k") is not None
