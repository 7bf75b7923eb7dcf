"""A simulated cluster with table files of a known size, for the tests of merges and disk space."""

from __future__ import annotations

import asyncio
import functools
from dataclasses import replace

from neumann.format.command import encode_put, pack_value
from neumann.format.status import Status
from tests.campaigns.sim.keeping import form
from tests.campaigns.sim.settings import make_config

ROWS, VALUE_BYTES = 20, 2000
LIVE_BYTES = ROWS * VALUE_BYTES
RESERVE = 10_000_000
HARD_RESERVE = RESERVE // 2
SETTLE_S = 10.0


def configure(name, peers, random, is_archived):
    config = make_config(name, peers, random, False)
    return replace(
        config,
        snapshot=replace(config.snapshot, interval_entries=ROWS, publish_interval_s=60.0),
        store=replace(config.store, disk_free_bytes_min=RESERVE),
    )


def simulated(script):
    """Run the test on the loop of its world, once the cluster has formed."""

    @functools.wraps(script)
    def test(world, **fixtures):
        async def run():
            await form(world)
            await script(world, **fixtures)
            world.check_files(full=True)

        world.loop.run(run(), 1000.0)

    return test


async def ask(world, call):
    process, node = world.leading().running
    return await process.call(call(node))


async def write(world, tables="ttt"):
    """Write all rows of each table in turn, which makes one table file."""
    random = world.random(f"values/{world.loop.time()}")
    for table in tables:
        for key in range(ROWS):
            command = encode_put(table, str(key), pack_value(random.randbytes(VALUE_BYTES)))
            await ask(world, lambda node, command=command: node.write(command))


async def status(world):
    return Status(await ask(world, lambda node: node.status()))


def follower(world):
    return next(machine for machine in world.machines if machine is not world.leading())


def copies(world):
    """How many times the live rows fit into the table files in store/, for the machines that are up."""
    found = set()
    for machine in filter(lambda machine: machine.is_up, world.machines):
        disk, store = machine.disk, machine.paths.store
        sizes = [
            disk.stat(f"{store}/{name}").size_bytes for name in disk.list(store) if name.endswith(".table")
        ]
        found.add(sum(sizes) // LIVE_BYTES)
    return found


async def leave_free(machine, free_bytes):
    machine.disk.free_bytes = lambda path: free_bytes
    await asyncio.sleep(2)
