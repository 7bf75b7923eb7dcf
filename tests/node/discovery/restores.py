"""Helpers for simulations in which one node of a cluster is restored."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from neumann.backup.data_directory import adopt
from tests.sim import replacing
from tests.sim.formed import LIMIT_S
from tests.sim.keeping import form
from tests.sim.machine import Machine
from tests.sim.world import World


def simulate(script: Callable[[World], Coroutine[Any, Any, None]], *, has_tls: bool = True) -> None:
    """Form a simulated cluster of three and run `script(world)`. With TLS, nodes admit only known members."""
    world = World("replaced")

    async def run() -> None:
        if has_tls:
            replacing.require_certificates(world)
        await form(world)
        await script(world)

    with world:
        world.loop.run(run())


def takes_writes(world: World, machine: Machine) -> bool:
    replica = world.replica(machine)
    return replica is not None and replica.leads and replica.write_gate() is None


def has_ended(world: World, machine: Machine) -> bool:
    """Return whether this machine's timeline is fenced."""
    replica = world.replica(machine)
    return replica is not None and replica.state.ended is not None


async def take_snapshot(world: World) -> None:
    """Take a snapshot, and give the followers a second to take theirs."""
    process, node = world.leading().running
    await process.call(node.snapshot())
    await asyncio.sleep(1)


async def start_new_timeline(world: World, machine: Machine) -> None:
    """Restore this stopped machine from its own snapshot, as if it reached no other node, and start it.

    The simulation's checkers assume a single timeline, so they stop applying to all machines.
    """
    for unchecked in world.machines:
        unchecked.is_apart = unchecked.is_stale = True
    await asyncio.sleep(3)

    process = machine.power_on()
    machine.disk.remove_tree(machine.paths.raft)
    voter = adopt.SoleVoter(machine.name, machine.address, machine.config.wal.segment_bytes_max)
    process.run(adopt.adopt, machine.env(process), machine.paths, voter, adopt.Fork("a restore"))
    machine.exit()

    await world.start(machine)
    await world.until(lambda: takes_writes(world, machine), LIMIT_S, "the new timeline serves")
