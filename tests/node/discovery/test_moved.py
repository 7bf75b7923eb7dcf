"""Members at another address: what each is told to do works as it is typed."""

from __future__ import annotations

import asyncio
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from neumann.backup.restore.init_cluster import InitRequest, init_cluster
from neumann.config import Config
from neumann.env.disk import RealDisk
from neumann.errors import RefusedByState
from neumann.node.discovery.decision import Action
from neumann.node.discovery.local_disk import look
from neumann.node.discovery.states import DiskState, PeerReport
from neumann.runtime import real_env
from tests.node.discovery.reports import OLD, choose, leader
from tests.support.nodes import (
    Running,
    cluster,
    config_of,
    configs_of,
    is_formed,
    keys_of,
    leads,
    one_node,
    put,
    start,
    write_rows,
)
from tests.support.polling import until
from tests.support.ports import free_ports

pytestmark = pytest.mark.integration

MOVED = DiskState(has_member_state=True, history=OLD, moved="from h:1 to h:2", end=(3, 40))


def at(config: Config, peers: dict[str, str]) -> Config:
    """The same node with these addresses."""
    address = peers[config.node.id]
    return replace(config, node=replace(config.node, listen=address, advertise=address, peers=peers))


def serves(one: Running) -> bool:
    return one.node.serving()[0]


def test_a_member_that_moved_rejoins() -> None:
    decision = choose(MOVED, leader())
    assert decision.action is Action.WAIT
    assert decision.remedy.startswith("neumann-admin rejoin ")


def test_the_newest_log_wins_if_all_nodes_moved() -> None:
    behind = PeerReport("n2", has_member_state=True, history=OLD, end=(3, 39), can_vote=False)
    ahead = PeerReport("n3", has_member_state=True, history=OLD, end=(4, 7), can_vote=False)
    decision = choose(MOVED, behind, ahead)
    assert decision.remedy == (
        "stop n3; neumann-admin init-cluster --bootstrap --new-timeline --if-log-end 7 on n3; start n3"
    )
    assert "if n3 is permanently lost: stop n1;" in choose(MOVED, behind).remedy


async def test_one_member_moves(tmp_path: Path) -> None:
    """Bug: it was told to rejoin, set its state aside, and was refused for good at its new address. The
    others need no other configuration."""
    async with cluster(tmp_path) as running:
        one = next(one for one in running if not leads(one.node))
        config = one.node.config
        leading = next(one for one in running if leads(one.node))
        await write_rows(leading.node, range(20))
        running.remove(one)
        await one.stop()
        address = f"127.0.0.1:{free_ports(1)[0]}"
        moved = await start(at(config, {**config.node.peers, config.node.id: address}))
        running.append(moved)
        await until(lambda: "has moved" in moved.node.serving()[1], "it says that it moved")
        assert "neumann-admin rejoin" in moved.node.serving()[2]
        await moved.node.rejoin()
        await until(lambda: serves(moved) and is_formed(running), "it votes again")
        assert leading.node.replica is not None
        named = leading.node.replica.raft.configuration.member(config.node.id)
        assert named is not None
        assert named.address == address
        assert await keys_of(moved.node) == [f"{n:05d}" for n in range(20)]


async def test_a_copy_of_a_members_disk_does_not_take_its_place(tmp_path: Path) -> None:
    async with cluster(tmp_path) as running:
        one = next(one for one in running if not leads(one.node))
        config = one.node.config
        running.remove(one)
        await one.stop()
        shutil.copytree(config.node.data_dir, tmp_path / "copy")
        running.append(await start(config))
        await until(lambda: is_formed(running) and all(map(serves, running)), "it is back")
        address = f"127.0.0.1:{free_ports(1)[0]}"
        copied = at(config, {**config.node.peers, config.node.id: address})
        copy = await start(replace(copied, node=replace(copied.node, data_dir=str(tmp_path / "copy"))))
        try:
            await until(lambda: "has moved" in copy.node.serving()[1], "it waits")
            with pytest.raises(RefusedByState, match="is a copy"):
                await copy.node.rejoin()
        finally:
            await copy.stop()


async def test_a_move_is_noticed_despite_a_corrupt_manifest(tmp_path: Path) -> None:
    """Bug: without its newest manifest the node took itself for one that had not moved. It ran, and led where
    the others could not reach it."""
    async with cluster(tmp_path) as running:
        await next(one for one in running if leads(one.node)).node.snapshot()
        one = next(one for one in running if not leads(one.node))
        own, paths = one.node.config.node, one.node.host.paths
        running.remove(one)
        await one.stop()
    newest, *older = sorted(Path(paths.store).glob("*.manifest"), key=lambda p: -int(p.name.split("-")[0]))
    for path in older:
        path.unlink()
    newest.write_bytes(b"x" + newest.read_bytes()[1:])
    assert look(RealDisk(), paths, own.id, own.advertise).moved == ""
    assert look(RealDisk(), paths, own.id, "h:2").moved == f"from {own.advertise} to h:2"


async def test_all_members_move_at_once(tmp_path: Path) -> None:
    """Bug: each was told to rejoin, which is refused, because nobody leads."""
    async with cluster(tmp_path) as running:
        await write_rows(next(one for one in running if leads(one.node)).node, range(20))
        await asyncio.gather(*(one.stop() for one in running))
        configs = [one.node.config for one in running]
        peers = dict(zip(configs[0].node.peers, (f"127.0.0.1:{p}" for p in free_ports(3)), strict=True))
        running[:] = [await start(at(config, peers)) for config in configs]
        await until(lambda: all(one.node.serving()[2].startswith("stop ") for one in running), "they say how")
        (named,) = {one.node.serving()[2].partition("stop ")[2][:2] for one in running}
        first = next(one for one in running if one.node.config.node.id == named)
        running.remove(first)
        await first.stop()
        own = first.node.config.node
        others = {node_id: address for node_id, address in peers.items() if node_id != own.id}
        env = real_env()
        await init_cluster(env, InitRequest(own.data_dir, own.id, own.advertise, others, new_timeline=True))
        await env.net.close()
        await env.jobs.close()
        running.append(await start(first.node.config))
        await until(lambda: leads(running[-1].node), "it leads")
        for one in running[:2]:
            await one.node.rejoin()
        await until(lambda: all(map(serves, running)) and is_formed(running), "all vote again")
        assert await keys_of(running[0].node) == [f"{n:05d}" for n in range(20)]


async def test_others_join_a_single_node_that_has_moved(tmp_path: Path) -> None:
    """Bug: its configuration had the old address, so nobody could join after all addresses had changed."""
    async with one_node(config_of(tmp_path)) as node:
        await node.write(put("k"))
    running = []
    try:
        for config in configs_of(tmp_path, 3):
            running.append(await start(config))
        await until(lambda: is_formed(running), "three voters")
        assert await running[1].node.get("t", "k") is not None
    finally:
        await asyncio.gather(*(one.stop() for one in running))
