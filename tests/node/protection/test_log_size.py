"""The leader takes an early backup when a restore would have to replay too much log.

A backup is due if the log since the last one exceeds `backup_log_bytes`, or exceeds both an eighth of that
and the size of the store. Many entries also make it due (log_limits.py). The leader notices this in its
periodic *probe* of the repository.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory.
"""

import asyncio

import pytest

from neumann.format import command
from neumann.node.protection import log_limits
from tests.campaigns.protection.scenario import new_key_file
from tests.node.protection.simulated import simulated

pytestmark = pytest.mark.integration

KB, MIB, GIB = 1000, 2**20, 2**30
PROBE_S = 70
"""Long enough for a probe, which runs every 60 s."""


async def write_log(cluster, kilobytes, *, is_kept=False):
    """Archive this much log. Unless `is_kept`, it is compressible and adds almost nothing to the store."""
    value = cluster.world.random.randbytes(kilobytes * KB) if is_kept else bytes(kilobytes * KB)
    await cluster.call("write", command.encode_put("filler", str(is_kept), command.pack_value(value)), 2.0)
    await cluster.call("archive_flush")


@pytest.mark.parametrize(
    ("store_kb", "due_kb"), [(0, 10), (40, 40), (120, 80)], ids=["an eighth", "the store", "the limit"]
)
@simulated
async def test_the_log_that_makes_a_backup_due(cluster, store_kb, due_kb):
    await cluster.start(backup_log_bytes=80 * KB)
    await write_log(cluster, store_kb, is_kept=True)
    cluster.request_backup()
    await asyncio.sleep(PROBE_S)
    before = set(cluster.manifests())

    # Slightly less log than the threshold causes no backup.
    await write_log(cluster, due_kb - 4)
    await asyncio.sleep(PROBE_S)
    assert set(cluster.manifests()) == before

    # Slightly more causes exactly one.
    await write_log(cluster, 8)
    await asyncio.sleep(3 * PROBE_S)
    assert len(set(cluster.manifests()) - before) == 1
    assert (await cluster.request_status()).verdict == "SAFE"


@pytest.mark.parametrize("key", ["backup_every", "backup_log_bytes"])
@simulated
async def test_either_key_turns_early_backups_off(cluster, key):
    await cluster.start(**{"backup_log_bytes": 80 * KB, key: 0})
    before = cluster.manifests()

    await write_log(cluster, 40)
    await asyncio.sleep(PROBE_S)
    assert cluster.manifests() == before


@pytest.mark.parametrize(("log_kb", "backups"), [(40, 0), (90, 1)])
@simulated
async def test_a_shutdown_starts_no_early_backup(cluster, log_kb, backups):
    """Only a log beyond the limit itself (80 kB) causes a backup at a shutdown."""
    await cluster.start(backup_log_bytes=80 * KB)
    before = set(cluster.manifests())

    await write_log(cluster, log_kb)
    await asyncio.sleep(6)  # The shutdown's own probe is the first to see this log.
    assert set(cluster.manifests()) == before

    await cluster.world.leader().stop()
    assert len(set(cluster.manifests()) - before) == backups


@pytest.mark.parametrize("known_from", ["the upload", "the cache", "the segments"])
@simulated
async def test_an_encrypted_log_counts_without_compression(cluster, tmp_path, known_from):
    """The log's zeros are tiny in the repository, but their original size counts.

    `known_from` is where the leader learns that size.
    """
    key_file = cluster.world.key_file = new_key_file(tmp_path)
    storage = await cluster.start(backup_log_bytes=800 * KB, encryption_key_file=key_file, retain_entries=0)

    # These 80 kB stay below the threshold, which is an eighth of the limit.
    host = cluster.world.leader()
    before = set(cluster.manifests())
    for _ in range(8):
        await write_log(cluster, 10)
    await cluster.call("snapshot")  # the node drops its own copy of that log
    await asyncio.sleep(PROBE_S)

    # A restart forgets the uploads, and the repository's cache of segment sizes may be lost too.
    if known_from != "the upload":
        await host.stop()
        if known_from == "the segments":
            [cache] = [key for key in storage.objects if "/seals-" in key]
            del storage.objects[cache]
        await host.boot()
        await asyncio.sleep(PROBE_S)
    assert set(cluster.manifests()) == before

    # Another 25 kB exceed it.
    await write_log(cluster, 25)
    await asyncio.sleep(PROBE_S)
    assert len(set(cluster.manifests()) - before) == 1


@pytest.mark.parametrize(
    ("entries", "table_bytes", "limit_bytes", "is_due"),
    [
        pytest.param(999_999, 300 * MIB, GIB, False, id="just too few"),
        pytest.param(1_000_000, 300 * MIB, GIB, True, id="enough"),
        pytest.param(9_000_000, 400 * MIB, GIB, False, id="log is only a quarter of the store"),
        pytest.param(999_999, 300 * MIB, GIB // 4, False, id="lower limit, too few"),
        pytest.param(1_000_000, 300 * MIB, GIB // 4, True, id="lower limit, enough"),
        pytest.param(3_999_999, 300 * MIB, 4 * GIB, False, id="higher limit, too few"),
        pytest.param(4_000_000, 300 * MIB, 4 * GIB, True, id="higher limit, enough"),
        pytest.param(9_000_000, 0, 0, False, id="turned off"),
    ],
)
def test_the_entries_that_make_a_backup_due(entries, table_bytes, limit_bytes, is_due):
    """The threshold is a million entries, and grows with a limit above the default of 1 GiB."""
    replay = log_limits.Replay(entries, log_bytes=100 * MIB, table_bytes=table_bytes)
    assert replay.is_too_long(limit_bytes) == is_due


@pytest.mark.parametrize("disabling_setting", [{}, {"backup_every": 0}, {"backup_log_bytes": 0}], ids=str)
@simulated
async def test_the_leader_counts_the_entries_since_the_last_backup(cluster, monkeypatch, disabling_setting):
    monkeypatch.setattr(log_limits, "ENTRIES_MAX", 100)
    await cluster.start(**{"backup_log_bytes": GIB} | disabling_setting)
    before = set(cluster.manifests())

    # The second batch of 60 entries exceeds the 100. The count then restarts, so the third does not.
    for expected_backups in (0, 1, 1):
        for _ in range(60):
            await cluster.world.write()
        await cluster.call("archive_flush")
        await asyncio.sleep(20)
        assert len(set(cluster.manifests()) - before) == (0 if disabling_setting else expected_backups)
