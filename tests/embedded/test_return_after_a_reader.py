"""A store with `protect` alone continues after a reader on another machine, in virtual time.

The steps are those of the campaign `harmless`. They raise Violation for a refusal, and for a write that the
store or a restore lacks.
"""

import asyncio
from dataclasses import replace

import pytest

from neumann.config import SnapshotConfig, WalConfig
from tests.campaigns.harmless.outages import OUTAGE_S_MAX
from tests.campaigns.harmless.scenario import Scenario
from tests.campaigns.instances.scenario import simulation

pytestmark = pytest.mark.integration


def play(script):
    """Run `script(scenario, production, laptop)`, whose last arguments are machines."""
    with simulation("harmless", 0, Scenario) as scenario:
        scenario.restores = False
        production, laptop, _ = scenario.world.machines
        scenario.world.loop.run(script(scenario, production, laptop), 3600)


async def run_production(scenario, machine, *, writes=1, outage_s=0):
    instance = scenario.start(machine)
    if outage_s:
        instance.link.fail_for(outage_s)
    await scenario.serve_from(instance)

    for _ in range(writes):
        await scenario.write()
    await asyncio.sleep(outage_s)
    await scenario.require_safe()
    await scenario.close(instance)


async def read(scenario, machine):
    await scenario.serve_from(scenario.start(machine, restores=True))
    await scenario.require_safe()
    await scenario.close(scenario.instance)


def test_a_start_during_an_outage_retires_the_reader_afterwards():
    """Bug: the store refused its writes when the outage ended, and `latest` was a conflict."""

    async def script(scenario, production, laptop):
        await run_production(scenario, production)
        await read(scenario, laptop)
        await run_production(scenario, production, outage_s=OUTAGE_S_MAX)
        scenario.check_repository()

    play(script)


def test_a_store_without_rows_continues_too():
    """Bug: its directory was refused as outdated."""

    async def script(scenario, production, laptop):
        await run_production(scenario, production, writes=0)
        await read(scenario, laptop)
        await run_production(scenario, production)

    play(script)


def test_a_reader_that_has_dropped_log_can_read_again():
    """Bug: its directory was refused, because the dropped entries counted as possible writes."""

    async def script(scenario, production, laptop):
        laptop.config = replace(
            laptop.config,
            wal=WalConfig(segment_bytes_max=16384, retain_entries=0),
            snapshot=SnapshotConfig(interval_entries=10),
        )
        for _ in range(2):
            await run_production(scenario, production)
            await read(scenario, laptop)

    play(script)


def test_an_old_image_does_not_retire_a_reader_that_has_later_writes():
    """Bug: once the log with these writes had expired, a start during an outage took them out of `latest`."""

    async def script(scenario, production, laptop):
        bucket = scenario.world.bucket
        await run_production(scenario, production)
        image, timeline = production.disk.fork(), scenario.instance.timeline
        await run_production(scenario, production, writes=20)
        await read(scenario, laptop)

        for key in [key for key in bucket.objects if timeline in key and not key.endswith(".history")]:
            del bucket.objects[key]
        scenario.require_all(bucket.latest().rows, "a restore of latest")

        production.disk = image
        instance = scenario.start(production)
        instance.link.fail_for(OUTAGE_S_MAX)
        assert await instance.open() is None
        await asyncio.sleep(3 * OUTAGE_S_MAX)

        assert instance.is_replaced
        scenario.require_all(bucket.latest().rows, "a restore of latest")

    play(script)
