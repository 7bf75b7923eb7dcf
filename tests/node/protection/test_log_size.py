"""Backups that the size of the log makes due, in virtual time."""

import asyncio

import pytest

from neumann.format import command
from tests.node.protection.simulated import simulated

KB = 1000
PROBE_S = 70


async def write_log(it, kilobytes, *, is_kept=False):
    """A value that is not kept is compressible, so it adds next to nothing to the table files."""
    value = it.world.random.randbytes(kilobytes * KB) if is_kept else bytes(kilobytes * KB)
    await it.call("write", command.encode_put("filler", str(is_kept), command.pack_value(value)), 2.0)
    await it.call("archive_flush")


@pytest.mark.parametrize(
    ("store_kb", "due_kb"), [(0, 10), (40, 40), (120, 80)], ids=["an eighth", "the store", "the limit"]
)
@simulated
async def test_the_log_that_makes_a_backup_due(it, store_kb, due_kb):
    await it.start(backup_log_bytes=80 * KB)
    await write_log(it, store_kb, is_kept=True)
    it.world.leader().node.host.protector.request_backup()
    await asyncio.sleep(PROBE_S)
    before = set(it.keys("manifest"))
    await write_log(it, due_kb - 4)
    await asyncio.sleep(PROBE_S)
    assert set(it.keys("manifest")) == before
    await write_log(it, 8)
    await asyncio.sleep(3 * PROBE_S)
    assert len(set(it.keys("manifest")) - before) == 1
    assert (await it.ask()).verdict == "SAFE"


@pytest.mark.parametrize("key", ["backup_every", "backup_log_bytes"])
@simulated
async def test_either_key_turns_early_backups_off(it, key):
    await it.start(**{"backup_log_bytes": 80 * KB, key: 0})
    before = it.keys("manifest")
    await write_log(it, 40)
    await asyncio.sleep(PROBE_S)
    assert it.keys("manifest") == before


@pytest.mark.parametrize(("log_kb", "backups"), [(40, 0), (90, 1)])
@simulated
async def test_a_shutdown_starts_no_early_backup(it, log_kb, backups):
    await it.start(backup_log_bytes=80 * KB)
    before = set(it.keys("manifest"))
    await write_log(it, log_kb)
    await asyncio.sleep(6)  # The shutdown's own probe is the first to see this log.
    assert set(it.keys("manifest")) == before
    await it.world.leader().stop()
    assert len(set(it.keys("manifest")) - before) == backups
