"""Membership on real nodes: votes belong to a storage; replacement, removal, promotion and transfer."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import AsyncIterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from neumann.config import Config
from neumann.env.clock import RealClock
from neumann.format import message as message_format
from neumann.format import special
from neumann.format.frame import Kind
from neumann.format.ids import Configuration
from neumann.format.ids import Member as Line
from neumann.format.message import Envelope, VoteReply, VoteRequest
from neumann.node import leader_operations
from neumann.node.replica.membership import Membership
from neumann.node.replica.replica import Replica
from neumann.node.status.verdict import verdict
from tests.support.nodes import (
    Running,
    cluster,
    config_of,
    configs_of,
    is_formed,
    keys_of,
    leads,
    one_node,
    rounds,
    start,
    suspend_election_timeouts,
    write_rows,
)
from tests.support.polling import until

pytestmark = pytest.mark.integration


def _leader(running: list[Running]) -> Running:
    return next(one for one in running if leads(one.node))


def _replica_of(one: Running) -> Replica:
    assert one.node.replica is not None
    return one.node.replica


def _follower(running: list[Running]) -> Running:
    return next(one for one in running if one is not _leader(running))


def _verdict(one: Running) -> tuple[str, str]:
    report = verdict(_replica_of(one), None)
    return report.verdict, report.reason


def _storage(one: Running) -> bytes:
    return _replica_of(one).identity.storage_id


def _is_named(one: Running, running: list[Running], role: str = "voter") -> bool:
    """Whether the leader's configuration has this node in that role, with its present storage."""
    leading = [other for other in running if leads(other.node)]
    if not leading or one.node.replica is None:
        return False
    named = _replica_of(leading[0]).raft.configuration.member(one.node.config.node.id)
    return named is not None and named.role == role and named.storage_id == _storage(one)


async def test_two_storages_of_one_node_id_do_not_both_get_a_vote(tmp_path: Path) -> None:
    """Bug: only the node id of a vote request was checked. The old disk of a replaced member got a vote in
    the same term as its successor."""
    async with one_node(config_of(tmp_path)) as node:
        assert node.replica is not None
        own, raft = node.replica.identity, node.replica.raft
        request = VoteRequest(raft.term + 5, raft.last.index + 1000, raft.term + 4, False, True)
        answers: list[bytes] = []
        for storage_id in (b"old" + bytes(13), b"new" + bytes(13)):
            envelope = Envelope(own.cluster_id, own.timeline, "n2", storage_id, request)
            node.replica.peers.on_message(message_format.encode(envelope), answers.append)
        await until(lambda: len(answers) == 2, "two answers")
        replies = [message_format.decode(payload).message for payload in answers]
        assert replies == [
            VoteReply(request.term, True, False, b"old" + bytes(13)),
            VoteReply(request.term, False, False, b"new" + bytes(13)),
        ]


async def test_a_voter_with_an_empty_disk_takes_its_old_place(tmp_path: Path) -> None:
    """Bug: it was refused for ever, because its node id belonged to a voter, and its storage to nobody."""
    async with cluster(tmp_path) as running:
        leader, lost = _leader(running), _follower(running)
        await write_rows(leader.node, range(50))
        config, old = lost.node.config, _storage(lost)
        running.remove(lost)
        await lost.stop()
        shutil.rmtree(config.node.data_dir)
        raft = _replica_of(leader).raft
        before = raft.configuration_index
        # After a stall of this process, the leader briefly misses the other follower too.
        reason = f"no recent contact with {config.node.id}; tolerates the loss of 0 of 3 nodes"
        await until(lambda: _verdict(leader) == ("DEGRADED", reason), "only that one is missed")
        assert [one.step for one in verdict(_replica_of(leader), None).problems] == ["contact"]
        again = await start(config)
        running.append(again)
        await until(lambda: again.node.replica is not None, "it has joined")
        named = raft.configuration.member(config.node.id)
        assert named is not None and (named.storage_id, named.role) == (old, "voter"), (
            "not before it caught up"
        )
        await write_rows(leader.node, range(50, 60))
        await until(lambda: _is_named(again, running), "it votes with its new storage")
        assert is_formed(running)
        await until(lambda: _verdict(leader)[0] == "SAFE", "nothing is missed")
        assert _verdict(leader)[1] == "tolerates the loss of 1 of 3 nodes"
        changes = _configurations(_replica_of(leader), before)
        assert [c.member(config.node.id)[1:] for c in changes if c.member(config.node.id)] == [  # type: ignore[index]
            (_storage(again), config.node.listen, "learner"),
            (_storage(again), config.node.listen, "voter"),
        ]
        other = next(one for one in running if one not in (leader, again))
        running.remove(other)
        await other.stop()
        await until(lambda: any(leads(one.node) for one in running), "its vote is one of a majority")
        await write_rows(_leader(running).node, range(60, 70))
        assert await keys_of(again.node) == [f"{n:05d}" for n in range(70)]


@contextlib.asynccontextmanager
async def _a_disk_lost(tmp_path: Path) -> AsyncIterator[tuple[list[Running], Config]]:
    """Three voters without auto_promote. The third is stopped and has lost its disk. Yields the other two,
    the leader first, and the configuration of the third. Nodes that the test adds to the list are stopped
    too."""
    configs = [replace(c, raft=replace(c.raft, auto_promote=False)) for c in configs_of(tmp_path, 3)]
    running = [await start(config) for config in configs]
    try:
        leader, other, lost = running
        await until(
            lambda: all(one.node.replica for one in running) and leads(leader.node), "all are members"
        )
        for node_id in (other.node.config.node.id, lost.node.config.node.id):
            await until(partial(_replica_of(leader).membership.has_caught_up, node_id), "it has all")
            await leader.node.member_promote(node_id)
        running.remove(lost)
        await lost.stop()
        shutil.rmtree(lost.node.config.node.data_dir)
        yield running, lost.node.config
    finally:
        for one in running:
            await one.stop()


async def test_a_successor_that_was_silent_for_a_moment_becomes_a_voter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bug: a replacement takes two entries. If the successor was silent when the first one was committed, the
    second one never came. Without auto_promote the voter that had lost its disk stayed a learner."""
    async with _a_disk_lost(tmp_path) as (running, lost):
        replica, silent = _replica_of(running[0]), [True]
        has_caught_up = replica.membership.has_caught_up

        def first_not(node_id: str) -> bool:
            is_learner = node_id in replica.raft.configuration.learners
            return not (is_learner and silent and silent.pop()) and has_caught_up(node_id)

        monkeypatch.setattr(replica.membership, "has_caught_up", first_not)
        again = await start(lost)
        running.append(again)
        await until(lambda: _is_named(again, running), "it votes with its new storage")
        assert not silent


async def test_a_new_leader_finishes_a_replacement(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: only the leader's memory held which voter was being replaced. After a change of leader between the
    two entries, the second one never came without auto_promote, and the cluster had a voter less."""
    async with _a_disk_lost(tmp_path) as (running, lost):
        leader, other = running
        monkeypatch.setattr(_replica_of(leader).membership, "_finish_replacement", lambda: False)
        again = await start(lost)
        running.append(again)
        await until(lambda: _is_named(again, running, "learner"), "the first entry")
        suspend_election_timeouts(running)
        await leader.node.leader_transfer(other.node.config.node.id)
        await until(lambda: _is_named(again, running), "it votes with its new storage")
        assert leads(other.node)
        assert not _replica_of(other).raft.configuration.replaced


def test_a_second_replacement_does_not_end_the_first(tmp_path: Path) -> None:
    """Bug: only the latest replacement was remembered. If the successor of the one before was silent just
    then, it stayed a learner."""
    names = ("n1", "n2", "n3")
    members = tuple(Line(name, name.encode() * 8, f"{name}:1", "voter") for name in names)
    raft = SimpleNamespace(
        node_id="n1", configuration=Configuration(members), configuration_pending=False, commit_index=0
    )
    proposed: list[Configuration] = []
    config = config_of(tmp_path)
    only_asked = replace(config, raft=replace(config.raft, auto_promote=False))
    context = SimpleNamespace(config=only_asked, env=SimpleNamespace(clock=RealClock()), raft=raft)
    membership = Membership(
        cast(Any, context),
        cast(Any, SimpleNamespace(became_leader=lambda: None, successors={}, is_silent=lambda _: True)),
        cast(Any, SimpleNamespace(propose_now=proposed.append)),
    )
    heard: set[str] = set()
    membership.has_caught_up = heard.__contains__  # type: ignore[method-assign]
    for name in ("n2", "n3"):
        raft.configuration = raft.configuration.replacing(name, b"new" + bytes(13))
    for name in ("n3", "n2"):
        heard.add(name)
        membership.check()
        raft.configuration = proposed[-1]
    assert [c.voters for c in proposed] == [("n1", "n3"), names]
    assert raft.configuration.replaced == ()
    heard.clear()
    membership.check()
    assert len(proposed) == 2
    assert raft.configuration.replacing("n2", b"x" * 16).without("n2").replaced == ()


async def test_a_storage_is_replaced_only_after_ten_silent_election_timeouts(tmp_path: Path) -> None:
    async with cluster(tmp_path) as running:
        leader, lost = _leader(running), _follower(running)
        own = lost.node.config.node
        announced = await leader.node.call("announce", [own.id, b"n" * 16, own.listen])
        assert not announced["accepted"]
        assert "silent" in announced["text"]
        elsewhere = await leader.node.call("announce", [own.id, b"n" * 16, "127.0.0.1:1"])
        assert not elsewhere["accepted"]
        assert own.listen in elsewhere["text"]


async def test_a_disk_that_returns_before_its_successor_has_caught_up_stays_the_voter(
    tmp_path: Path,
) -> None:
    """The cluster must keep what the old disk has until the new one has caught up."""
    async with cluster(tmp_path) as running:
        leader, lost = _leader(running), _follower(running)
        config, old = lost.node.config, _storage(lost)
        running.remove(lost)
        await lost.stop()
        kept = tmp_path / "kept"
        shutil.move(config.node.data_dir, kept)
        membership = _replica_of(leader).membership
        membership._caught_up = lambda *_: False  # type: ignore[method-assign]  # for as long as we need
        again = await start(config)
        await until(lambda: again.node.replica is not None, "it has joined")
        await until(lambda: config.node.id in _replica_of(leader).peers.successors, "it is served")
        await rounds(_replica_of(leader))
        named = _replica_of(leader).raft.configuration.member(config.node.id)
        assert named is not None and (named.storage_id, named.role) == (old, "voter"), "it has not caught up"
        await again.stop()
        shutil.rmtree(config.node.data_dir)
        shutil.move(kept, config.node.data_dir)
        back = await start(config)
        running.append(back)
        await until(lambda: _is_named(back, running), "the old disk votes")
        assert _storage(back) == old
        await until(
            lambda: config.node.id not in _replica_of(leader).peers.successors, "no successor any more"
        )
        del membership._caught_up  # Any earlier, the successor's last report would count as caught up.
        await rounds(_replica_of(leader))
        assert _is_named(back, running)


def _configurations(replica: Replica, after: int) -> list[Configuration]:
    """The configurations in the log after this index."""
    found = []
    for frame in replica.wal.read_frames(after, replica.raft.last.index):
        if frame.header.kind is Kind.CONFIGURATION:
            entry = special.decode(frame)
            assert isinstance(entry, Configuration)
            found.append(entry)
    return found


async def test_a_node_that_joined_after_a_snapshot_is_not_named_as_its_holder(tmp_path: Path) -> None:
    """Bug: every member that reported a newer snapshot counted as a holder of the requested one. So the
    answer to POST /admin/snapshot named a node that had joined after it with an empty disk."""
    async with cluster(tmp_path) as running:
        leader, lost = _leader(running), _follower(running)
        await write_rows(leader.node, range(20))
        made = await leader.node.snapshot()
        config = lost.node.config
        running.remove(lost)
        await lost.stop()
        shutil.rmtree(config.node.data_dir)
        await write_rows(leader.node, range(20, 40))
        newer = await leader.node.snapshot()
        running.append(await start(config))
        await until(lambda: _is_named(running[-1], running), "it is a voter again")
        replica, digest = _replica_of(leader), bytes.fromhex(made["digest"])

        def newest(node_id: str) -> int:
            state = replica.peers.states.get(node_id)
            return state.status.snapshot_index if state is not None else 0

        others = {one.node.config.node.id for one in running} - {leader.node.config.node.id}
        await until(lambda: min(map(newest, others)) >= newer["index"], "all have told of a newer one")
        held: dict[str, bool] = {}
        await leader_operations.find_holders(replica, made["index"], made["id"], digest, held)
        assert held == {node_id: node_id != config.node.id for node_id in others}
