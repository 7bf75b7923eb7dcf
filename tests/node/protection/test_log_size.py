"""Backups that the size of the log makes due, in virtual time."""

import asyncio

import pytest

from neumann.format import command
from neumann.node.protection import log_limits
from tests.campaigns.protection.scenario import new_key_file
from tests.node.protection.simulated import simulated

pytestmark = pytest.mark.integration

KB, MIB, GIB = 1000, 2**20, 2**30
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


@pytest.mark.parametrize("known_from", ["the upload", "the cache", "the segments"])
@simulated
async def test_an_encrypted_log_counts_without_compression(it, tmp_path, known_from):
    key_file = it.world.key_file = new_key_file(tmp_path)
    storage = await it.start(backup_log_bytes=800 * KB, encryption_key_file=key_file, retain_entries=0)
    host, before = it.world.leader(), set(it.keys("manifest"))
    for _ in range(8):
        await write_log(it, 10)
    await it.call("snapshot")  # the node drops its own copy of that log
    await asyncio.sleep(PROBE_S)
    if known_from != "the upload":
        await host.stop()
        if known_from == "the segments":
            [cache] = [key for key in storage.objects if "/seals-" in key]
            del storage.objects[cache]
        await host.boot()
        await asyncio.sleep(PROBE_S)
    assert set(it.keys("manifest")) == before
    await write_log(it, 25)
    await asyncio.sleep(PROBE_S)
    assert len(set(it.keys("manifest")) - before) == 1


@pytest.mark.parametrize(
    ("entries", "table_bytes", "limit_bytes", "is_due"),
    [
        (999_999, 300 * MIB, GIB, False),
        (1_000_000, 300 * MIB, GIB, True),
        (9_000_000, 400 * MIB, GIB, False),
        (999_999, 300 * MIB, GIB // 4, False),
        (1_000_000, 300 * MIB, GIB // 4, True),
        (3_999_999, 300 * MIB, 4 * GIB, False),
        (4_000_000, 300 * MIB, 4 * GIB, True),
        (9_000_000, 0, 0, False),
    ],
)
def test_the_entries_that_make_a_backup_due(entries, table_bytes, limit_bytes, is_due):
    assert log_limits.Replay(entries, 100 * MIB, table_bytes).is_too_long(limit_bytes) == is_due


@pytest.mark.parametrize("off", [{}, {"backup_every": 0}, {"backup_log_bytes": 0}], ids=str)
@simulated
async def test_the_leader_counts_the_entries_since_the_last_backup(it, monkeypatch, off):
    monkeypatch.setattr(log_limits, "ENTRIES_MAX", 100)
    await it.start(**{"backup_log_bytes": GIB} | off)
    before = set(it.keys("manifest"))
    for backups in (0, 1, 1):
        for _ in range(60):
            await it.world.write()
        await it.call("archive_flush")
        await asyncio.sleep(20)
        assert len(set(it.keys("manifest")) - before) == (0 if off else backups)
