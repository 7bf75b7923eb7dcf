"""Real nodes of two lines of one cluster meet: one line ends, and says how to go on."""

from __future__ import annotations

import asyncio
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from neumann.backup.restore.init_cluster import InitRequest, init_cluster
from neumann.config import Config, RaftConfig
from neumann.env import net
from neumann.errors import Unavailable
from neumann.format.special import Ended
from neumann.node.discovery import fencing
from neumann.node.discovery.split_brain import TimelineGuard
from neumann.node.lifecycle import peer_watch
from neumann.node.replica.replica import Replica
from neumann.runtime import real_env
from tests.campaigns.advice.steps import Step, steps
from tests.support.nodes import (
    Running,
    cluster,
    configs_of,
    is_formed,
    keys_of,
    leads,
    put,
    start,
    write_rows,
)
from tests.support.polling import until
from tests.support.ports import free_ports

pytestmark = pytest.mark.integration


async def formed(configs: list[Config]) -> list[Running]:
    running = [await start(config) for config in configs]
    await until(lambda: is_formed(running), "three voters")
    return running


async def begin_line(config: Config) -> None:
    """As a restore that reaches no other node: this node goes on alone, on a new timeline."""
    own = config.node
    unreachable = {peer: f"127.0.0.1:{port}" for peer, port in zip(own.others, free_ports(2), strict=True)}
    request = InitRequest(own.data_dir, own.id, own.listen, peers=unreachable, new_timeline=True)
    await init_cluster(real_env(), request)


def has_ended(running: Running) -> bool:
    replica = running.node.replica
    return replica is not None and replica.state.ended is not None


async def rejoined(running: list[Running], losers: list[Running]) -> None:
    """What the remedy says brings them together."""
    for loser in losers:
        serves, reason, remedy = loser.node.serving()
        assert not serves
        assert "has ended" in reason
        assert f"neumann-admin rejoin on {loser.node.config.node.id}" in remedy
        await loser.node.rejoin(loser.node.config.node.data_dir)
    await until(lambda: is_formed(running) and all(one.node.serving()[0] for one in running), "one line")


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_watch, "_WATCH_S", 0.2)
    monkeypatch.setattr(fencing, "CLOCKS_APART_NS", 0)


async def test_a_restore_fences_the_old_majority(tmp_path: Path) -> None:
    """Bug: both served, and each side named a remedy that undid the other one."""
    configs = configs_of(tmp_path, 3)
    running = await formed(configs)
    await write_rows(running[0].node, range(5))
    await asyncio.gather(*(one.stop() for one in running))
    await begin_line(configs[0])
    running = [await start(config) for config in configs]
    try:
        first, *others = running
        await until(lambda: all(map(has_ended, others)) and leads(first.node), "the old line has ended")
        await first.node.write(put("new"))
        for other in others:
            with pytest.raises(Unavailable, match="has ended"):
                await other.node.write(put("lost"))
            with pytest.raises(Unavailable, match="has ended"):
                await other.node.get("t", "00001")
            assert await other.node.get("t", "00001", stale=True) is not None
        await rejoined(running, others)
        assert "new" in await keys_of(others[0].node)
    finally:
        await asyncio.gather(*(one.stop() for one in running))


async def test_the_end_of_a_timeline_can_be_overturned(tmp_path: Path) -> None:
    """As its remedy says. The new line is above the one that had won, which then gives way."""
    configs = configs_of(tmp_path, 3)
    running = await formed(configs)
    await write_rows(running[0].node, range(5))
    await asyncio.gather(*(one.stop() for one in running))
    await begin_line(configs[0])
    running = [await start(config) for config in configs]
    await until(lambda: has_ended(running[1]), "the old line has ended")
    await asyncio.gather(*(one.stop() for one in running))
    await begin_line(configs[1])
    running = [await start(configs[number]) for number in (1, 0, 2)]
    try:
        first, second, third = running
        await until(lambda: has_ended(second) and leads(first.node), "the line that had won has ended")
        replica = first.node.replica
        assert replica is not None
        assert replica.identity.timeline.counter == 3
        await second.node.rejoin()
        await third.node.rejoin()
        await until(lambda: is_formed(running), "three voters")
    finally:
        await asyncio.gather(*(one.stop() for one in running))


async def test_where_both_timelines_are_fenced_the_remedy_brings_the_restore_back(tmp_path: Path) -> None:
    """Bug: each side advised a `rejoin` that was refused."""
    configs = configs_of(tmp_path, 3)
    running = await formed(configs)
    await asyncio.gather(*(one.stop() for one in running))
    await begin_line(configs[0])
    running = [await start(config) for config in configs]
    expected = [
        Step("stop", ("n1", "n2", "n3")),
        Step("type", ("n1",), "init-cluster --bootstrap --new-timeline"),
        Step("start", ("n1", "n2", "n3")),
        Step("type", ("n2", "n3"), "rejoin"),
    ]

    def prints_the_steps(one: Running) -> bool:
        _, _, remedy = one.node.serving()
        return list(steps(remedy, one.node.config.node.id, lambda _: True)) == expected

    # The restored timeline ends too, as it could with 0.14.0.
    try:
        restored, old = running[0].node, running[1].node
        await until(lambda: has_ended(running[1]) and leads(restored), "the old timeline has ended")
        await restored.write(put("new"))
        await restored.replica.proposer.submit_special(Ended(old.replica.identity.timeline, "by mistake"))
        await until(lambda: all(map(prints_the_steps, running)), "all nodes print the same steps")
    finally:
        await asyncio.gather(*(one.stop() for one in running))

    # The operator follows the steps.
    await begin_line(configs[0])
    running = [await start(config) for config in configs]
    try:
        await until(lambda: all(map(has_ended, running[1:])) and leads(running[0].node), "n1 serves")
        await rejoined(running, running[1:])
        assert "new" in await keys_of(running[2].node)
    finally:
        await asyncio.gather(*(one.stop() for one in running))


@pytest.mark.parametrize("can_ask", [True, False])
async def test_a_cluster_that_ran_on_through_a_restore_keeps_running(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, can_ask: bool
) -> None:
    """Bug: the restored node served beside the cluster that it had belonged to. It gives way also if it can't
    reach the others, and they reach it, however soon it learns that it can't."""
    monkeypatch.setattr(fencing, "LIMIT_ROUNDS", 2)
    monkeypatch.setattr(net, "_REDIAL_S", 0.0)
    patient = RaftConfig(heartbeat_ms=20, election_timeout_ms=500)  # an election would end the old line
    configs = [replace(config, raft=patient) for config in configs_of(tmp_path, 3)]
    running = await formed(configs)
    try:
        await running[0].stop()
        await until(lambda: any(leads(one.node) for one in running[1:]), "the others go on")
        await write_rows(running[1].node, range(5))
        await begin_line(configs[0])
        await write_rows(running[1].node, range(5, 9))
        own = configs[0].node
        nowhere = dict(zip(own.peers, ["", *(f"127.0.0.1:{port}" for port in free_ports(2))], strict=True))
        peers = own.peers if can_ask else nowhere | {own.id: own.listen}
        running[0] = await start(replace(configs[0], node=replace(own, peers=peers)))
        await until(lambda: has_ended(running[0]), "the restored line has ended")
        await write_rows(running[1].node, range(9, 12))
        if not can_ask:
            return
        await rejoined(running, running[:1])
        assert len(await keys_of(running[0].node)) == 12
    finally:
        await asyncio.gather(*(one.stop() for one in running))


@pytest.mark.parametrize("original_is", ["running", "a stopped leader", "a stopped follower"])
async def test_a_copy_of_a_running_member_does_not_fence_the_cluster_when_that_member_stops(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, original_is: str
) -> None:
    """Bug: the copy took the cluster over during a restart of its original."""
    calls: list[str] = []
    on_higher_history = TimelineGuard.on_higher_history

    async def count_calls(guard: TimelineGuard, replica: Replica, node_id: str, data: bytes) -> bool:
        result = await on_higher_history(guard, replica, node_id, data)
        if replica.raft.role == "leader":
            calls.append(node_id)
        return result

    monkeypatch.setattr(TimelineGuard, "on_higher_history", count_calls)

    # The copy is made while the cluster is down, and keeps the cluster's other nodes in `peers`.
    configs = configs_of(tmp_path, 3)
    await asyncio.gather(*(one.stop() for one in await formed(configs)))
    original = configs[0].node
    address = f"127.0.0.1:{free_ports(1)[0]}"
    data_dir = shutil.copytree(original.data_dir, str(tmp_path / "copy"))
    peers = {**original.peers, original.id: address}
    node = replace(original, data_dir=data_dir, listen=address, advertise=address, peers=peers)
    copy = replace(configs[0], node=node)
    await begin_line(copy)

    # The node with the shortest election timeout becomes the leader.
    first_leader = "n2" if original_is == "a stopped follower" else "n1"
    patient = RaftConfig(heartbeat_ms=20, election_timeout_ms=2000)
    running = await formed([c if c.node.id == first_leader else replace(c, raft=patient) for c in configs])
    try:
        await write_rows(running[0].node, range(1))
        await asyncio.sleep(3 * peer_watch._WATCH_S)  # The followers note their leader once a round.
        if original_is == "running":
            running.append(await start(copy))
            await until(lambda: len(calls) >= 4, "the copy has met the cluster")
            await running.pop(0).stop()
        else:
            await running.pop(0).stop()
            await asyncio.sleep(1.1)  # The leader hears a member for a second after its last reply.
            running.append(await start(copy))
        enough = 30 if original_is == "running" else 8
        await until(lambda: len(calls) >= enough or has_ended(running[0]), "the copy has kept calling")

        assert not has_ended(running[0])
        await write_rows(running[0].node, range(1))
        assert not leads(running[-1].node)

        # An operator who wants the takeover restarts both sides, as the copy's remedy says.
        await asyncio.gather(*(one.stop() for one in running))
        running = [await start(config) for config in (*configs[1:], copy)]
        await until(lambda: has_ended(running[0]) and leads(running[-1].node), "the copy has taken over")
    finally:
        await asyncio.gather(*(one.stop() for one in running))


async def test_a_restored_side_without_a_leader_is_not_told_to_rejoin_an_inactive_cluster(
    tmp_path: Path,
) -> None:
    """Bug: the advice gave up the writes since the restore, although that side wins once it has a leader."""
    configs = configs_of(tmp_path, 3)
    await asyncio.gather(*(one.stop() for one in await formed(configs)))
    await begin_line(configs[0])

    # The restored timeline gets two more voters on empty disks. Then the old disks return in their place.
    empty = [replace(c, node=replace(c.node, data_dir=f"{c.node.data_dir}-new")) for c in configs[1:]]
    await asyncio.gather(*(one.stop() for one in await formed([configs[0], *empty])))
    running = [await start(config) for config in configs]
    try:
        restored, old = running[0].node, running[1].node
        await until(lambda: old.serving()[0], "the old timeline serves")
        old_timeline = str(old.replica.identity.timeline)
        await until(lambda: old_timeline in restored.serving()[1], "the restored node has found it")

        _, _, remedy = restored.serving()
        assert "rejoin" not in remedy
    finally:
        await asyncio.gather(*(one.stop() for one in running))


async def test_in_other_tests_a_leader_outlasts_a_stall(tmp_path: Path) -> None:
    async with cluster(tmp_path) as running:
        leading = next(one.node for one in running if leads(one.node))
        leading.replica._ticked_ns -= 2 * 10**9
        assert leads(leading)


@pytest.mark.usefixtures("real_stall_limit")
async def test_a_suspended_leader_begins_another_term_before_it_writes(tmp_path, caplog) -> None:
    """Others may have restored the cluster meanwhile. Then its log must not look as if it had run on."""
    running = await formed(configs_of(tmp_path, 3))
    try:
        leading = next(one.node for one in running if leads(one.node))
        replica = leading.replica
        assert replica is not None
        term, last = replica.raft.term, replica.raft.last.index
        caplog.set_level("INFO", "neumann")
        replica._ticked_ns -= 2 * 10**9  # as after SIGSTOP, before the first tick
        assert not replica.leads
        await leading.write(put("late"))
        await until(lambda: replica.raft.commit_index > last, "it is written")
        end = replica.raft.log.end_at(last + 1)
        assert end is not None
        assert end.term > term
        assert "election_timeout_ms" in caplog.text
        assert replica.raft.step_down_reason in caplog.text
    finally:
        await asyncio.gather(*(one.stop() for one in running))
