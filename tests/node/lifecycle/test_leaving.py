"""What may happen after a node asked whether its state can go, and before it is gone in a rejoin."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import pytest

from neumann.errors import NeumannError, RefusedByState
from neumann.format.command import encode_put, pack_value
from neumann.node.lifecycle import rejoin
from neumann.node.node import Node
from tests.sim.keeping import form
from tests.sim.machine import Machine
from tests.sim.world import World

pytestmark = pytest.mark.integration

LIMIT_S = 20.0
ALONE_S = 5.0
WRITE = encode_put("t", "k", pack_value(1))


def _run(world: World, script: Callable[[], Coroutine[Any, Any, None]]) -> None:
    with world:
        world.loop.run(script(), 120.0)


async def _formed(world: World) -> tuple[Machine, list[Machine]]:
    """The leader's machine and the others. Each of them can be spared."""
    leading = await form(world)
    others = [machine for machine in world.machines if machine is not leading]
    leader = world.leader()
    assert leader is not None
    await world.until(lambda: len(leader.membership.spares()) == 3, LIMIT_S, "each can be spared")
    return leading, others


async def _call(machine: Machine, verb: Callable[[Node], Coroutine[Any, Any, Any]]) -> Any:
    assert machine.process is not None
    assert machine.node is not None
    return await machine.process.call(verb(machine.node))


async def _rejoin(machine: Machine) -> str:
    """Ask a node to rejoin. Returns the error, or "" if its state was set aside."""
    machine.asked_to_rejoin = machine.process
    try:
        await _call(machine, lambda node: node.rejoin())
    except NeumannError as error:
        machine.asked_to_rejoin = None
        return str(error)
    return ""


async def _serves(world: World) -> None:
    """Check that a write is committed: a majority of the voters is there."""
    async with asyncio.timeout(LIMIT_S):
        while True:
            await world.until(lambda: world.leader() is not None, LIMIT_S, "one leads")
            with contextlib.suppress(NeumannError):  # a leader may lose a majority, and find it again
                await _call(world.leading(), lambda node: node.write(WRITE, 5.0))
                return


def _after(asking: Callable[..., Awaitable[Any]], planted: Callable[[], Awaitable[None]]) -> Any:
    """Ask the same question, but let something happen between the answer and the node's next step."""

    async def ask(*args: Any) -> Any:
        answer = await asking(*args)
        await planted()
        return answer

    return ask


def test_another_leader_between_the_question_and_the_going(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader said that a node's state may go. Then another node became leader, and removed the first one,
    because this node was still up. Then this node went too, and of two voters one was gone for good."""
    world = World("leaving")

    async def script() -> None:
        first, (second, goer) = await _formed(world)
        node = goer.node
        assert node is not None

        async def change() -> None:
            await _call(first, lambda node: node.leader_transfer(second.name))
            await world.until(lambda: world.replica(second) is world.leader(), LIMIT_S, "the second leads")
            await _call(second, lambda node: node.member_remove(first.name))

        formation = node.host.formation
        monkeypatch.setattr(formation, "probe_after_wait", _after(formation.probe_after_wait, change))
        response = await _rejoin(goer)
        assert "nothing was changed" in response
        await _serves(world)
        leader = world.leader()
        assert leader is not None
        assert leader.raft.configuration.voters == tuple(sorted((second.name, goer.name)))

    _run(world, script)


def test_another_leader_after_the_last_question(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node that was told that its state may go counts for nothing any more, even for a leader that does not
    know about it. Nobody is removed because of its answers, and the cluster continues however late it
    goes."""
    world = World("leaving")

    async def script() -> None:
        first, (second, goer) = await _formed(world)

        async def change() -> None:
            await _call(first, lambda node: node.leader_transfer(second.name))
            await world.until(lambda: world.replica(second) is world.leader(), LIMIT_S, "the second leads")
            with pytest.raises(RefusedByState, match="no majority"):
                await _call(second, lambda node: node.member_remove(first.name))
            await asyncio.sleep(2 * ALONE_S)
            await _serves(world)

        monkeypatch.setattr(rejoin, "request_consent", _after(rejoin.request_consent, change))
        assert await _rejoin(goer) == ""
        await _serves(world)
        await world.until(world.is_formed, 2 * LIMIT_S, "three voters and a leader")

    _run(world, script)


@pytest.mark.parametrize("seed", range(4))
def test_two_that_ask_at_once(seed: int) -> None:
    """Each was spared because the other would stay, and both went. Of three voters one was left."""
    world = World(f"leaving/{seed}")

    async def script() -> None:
        _, goers = await _formed(world)
        response = await asyncio.gather(*(_rejoin(goer) for goer in goers))
        assert any(response), "one of them stays"
        await _serves(world)
        await world.until(world.is_formed, 2 * LIMIT_S, "three voters and a leader")

    _run(world, script)


def test_a_node_that_is_refused_at_the_last_question_counts_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """It had closed its member to ask. It opens it again, with a start number that the leader counts."""
    world = World("leaving")

    async def script() -> None:
        _, (second, goer) = await _formed(world)
        node, before = goer.node, world.replica(goer)
        assert node is not None
        assert before is not None

        async def crash() -> None:
            world.crash(second)
            await asyncio.sleep(ALONE_S)

        formation = node.host.formation
        monkeypatch.setattr(formation, "probe_after_wait", _after(formation.probe_after_wait, crash))
        assert "nothing was changed" in await _rejoin(goer)
        await _serves(world)
        after = world.replica(goer)
        assert after is not None
        assert after.identity == before.identity
        assert goer.node is node
        await world.start(second)
        await world.until(world.is_formed, LIMIT_S, "three voters and a leader")

    _run(world, script)


def test_a_leader_of_an_earlier_term_has_no_say() -> None:
    """It may not know what a later leader changed because of this node's answers."""
    world = World("leaving")

    async def script() -> None:
        leading, (goer, _) = await _formed(world)
        assert goer.process is not None
        assert goer.node is not None
        going = goer.process.run(rejoin.departure_of_disk, goer.disk, goer.paths, goer.name)
        leader = world.leader()
        assert leader is not None
        assert going.term == leader.raft.term
        later = going._replace(term=going.term + 1)
        response = await _call(leading, lambda node: node.call("leave", [*later]))
        assert f"older than {later.term}" in response["text"]

    _run(world, script)
