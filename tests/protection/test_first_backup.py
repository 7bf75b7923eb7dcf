"""What a restored node logs while it has no backup of its own, in virtual time."""

import asyncio
import logging

import pytest

from neumann.node import change_log
from tests.protection.test_simulated import restore_in_place, simulated


@pytest.mark.parametrize(("backup", "level"), [("slow", logging.INFO), ("failing", logging.WARNING)])
@simulated
async def test_the_wait_for_a_first_backup_is_a_warning_only_if_it_fails(it, caplog, backup, level):
    storage = await it.start()
    await it.segments(1)
    host = await restore_in_place(it)
    it.world.link.latency_s = 0.2
    if backup == "failing":
        storage.fail("put", "snapshots/*", times=1000)
    caplog.set_level(logging.INFO, change_log.__name__)
    caplog.clear()
    await host.boot()
    await asyncio.sleep(60)
    verdicts = [record for record in caplog.records if record.getMessage().startswith("DEGRADED")]
    assert max(record.levelno for record in verdicts) == level
