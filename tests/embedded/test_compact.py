"""Merges of table files on a real disk: what they erase and free, also in programs that run only briefly.

`compact` merges all table files into one, without replaced and deleted rows. Its `pinned_bytes` are those of
old files that snapshots still keep.
"""

import os
import time

import pytest

import neumann.sync
from neumann.env.disk import RealDisk
from neumann.storage.store import compaction
from neumann.storage.store.manifests import load_newest
from tests.support.polling import wait_until
from tests.support.repositories import created

pytestmark = pytest.mark.integration

MB = 1_000_000
ROWS_PER_MB = 100


def manifest_of(data):
    return load_newest(RealDisk(), f"{data}/store")


def raw_bytes(data):
    """Return the uncompressed size of the current table files."""
    return sum(ref.raw_bytes for ref in manifest_of(data).tables)


def files_with(directory, secret):
    """Return the files that contain the secret.

    This searches for its middle, because LZ4 may compress its ends with the bytes around it.
    """
    middle = secret[8:-8]
    return [path for path in directory.rglob("*") if path.is_file() and middle in path.read_bytes()]


def megabyte_of_puts(part):
    """Return puts of random values. The same `part` has the same keys."""
    return [
        neumann.Put("t", f"{part}/{number}", os.urandom(MB // ROWS_PER_MB)) for number in range(ROWS_PER_MB)
    ]


def test_erasing_as_the_security_guide_describes_it(tmp_path):
    secret = os.urandom(63) + b"\x92"  # LZ4 compresses this last byte with the start of the next value.
    with neumann.sync.open(tmp_path, timeout_s=60) as db:
        for key in "deleted", "replaced":
            db.put("users", key, secret)
        db.compact()
        db.delete("users", "deleted")
        db.put("users", "replaced", "anonymous")
        assert db.compact().pinned_bytes

    # The table files no longer have the secret, but the log and the snapshots do.
    assert not files_with(tmp_path / "store", secret)
    assert files_with(tmp_path / "raft/wal", secret)
    assert files_with(tmp_path / "raft/snapshots", secret)

    # With the shortest retention, another compaction erases those too.
    shortest_retention = {"retain_entries": 0, "keep_newest": 1, "keep_hourly_days": 0, "keep_age_min_s": 0}
    with neumann.sync.open(tmp_path, timeout_s=60, **shortest_retention) as db:
        assert not db.compact().pinned_bytes
    assert not files_with(tmp_path, secret)


def test_an_empty_store_and_one_without_live_rows(tmp_path):
    with neumann.sync.open(tmp_path, timeout_s=60) as db:
        assert db.compact() == neumann.CompactResult(
            bytes_before=0, bytes_after=0, pinned_bytes=0, feature_level=4
        )

        db.batch(megabyte_of_puts(0))
        db.snapshot()
        db.delete_all("t")
        result = db.compact()
        assert result.bytes_before > MB
        assert result.bytes_after == 0


def test_a_few_deleted_large_rows_among_many_small_ones_are_freed(tmp_path):
    with neumann.sync.open(tmp_path, timeout_s=60) as db:
        db.batch([neumann.Put("t", f"{number:04}", number) for number in range(5000)])
        large_keys = [f"{number:04}" for number in range(0, 5000, 400)]
        for key in large_keys:
            db.put("t", key, os.urandom(MB))
        db.snapshot()
        [largest] = tmp_path.glob("store/*.table")

        db.batch([neumann.Delete("t", key) for key in large_keys])
        db.snapshot()

        wait_until(lambda: not largest.exists(), "the merge is installed, and its inputs are released")
        assert db.count("t") == 5000 - len(large_keys)
    assert raw_bytes(tmp_path) < MB


@pytest.mark.release
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("live_mb", [10, 70])
def test_200_short_runs_do_not_pile_up_table_files(tmp_path, live_mb):
    """Each run overwrites a megabyte, takes a snapshot and ends."""
    with neumann.sync.open(tmp_path, timeout_s=60) as db:
        for part in range(live_mb):
            db.batch(megabyte_of_puts(part))
        db.compact()

    file_counts, size_ratios = [], []
    for run in range(200):
        with neumann.sync.open(tmp_path, timeout_s=60) as db:
            db.batch(megabyte_of_puts(run % live_mb))
            db.snapshot()
        file_counts.append(len(manifest_of(tmp_path).tables))
        size_ratios.append(raw_bytes(tmp_path) / (live_mb * MB))

    print(f"at most {max(file_counts)} table files, with {max(size_ratios):.1f} times the live data")
    # FAN is the number of files that fill one tier.
    assert max(file_counts) <= 3 * compaction.FAN
    if 3 * live_mb * MB < compaction.SMALL_MERGE_BYTES_MAX:
        assert max(size_ratios) <= 3


@pytest.mark.parametrize(
    "live_mb", [2, pytest.param(60, marks=pytest.mark.release), pytest.param(200, marks=pytest.mark.release)]
)
async def test_an_automatic_restore_finishes_only_a_small_pending_merge(tmp_path, live_mb):
    for name in "idle", "pending":
        created(tmp_path / name)

    # Take one backup without a merge, and one while a full merge is pending.
    async with neumann.open(tmp_path / "data", timeout_s=120) as db:
        for part in range(live_mb):
            await db.batch(megabyte_of_puts(part))
        await db.snapshot()
        await db.batch(megabyte_of_puts(0))
        await db.backup(tmp_path / "idle")
        db.node.replica.full_merges.order()
        await db.node.pause_writes(600.0)  # so that no marker installs it
        await db.backup(tmp_path / "pending")
    pending_manifest = manifest_of(tmp_path / "data")
    assert pending_manifest.compaction is not None

    # Restore both. Their times are printed for comparison.
    for name in "idle", "pending":
        began_s = time.monotonic()
        restored = tmp_path / f"from-{name}"
        async with neumann.open(
            restored, protect=tmp_path / name, restore_if_missing=True, timeout_s=120
        ) as db:
            print(f"{live_mb} MB, {name}: restored in {time.monotonic() - began_s:.2f} s")
            assert await db.count("t") == ROWS_PER_MB * live_mb

    is_merged = pending_manifest.tables[-1] not in manifest_of(tmp_path / "from-pending").tables
    assert is_merged == compaction.is_small(pending_manifest.tables)
