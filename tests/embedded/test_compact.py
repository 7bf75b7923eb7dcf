"""Full merges on real files: what they erase and free, and how they get along with short programs."""

import os
import time

import pytest

import neumann.sync
from neumann.env.disk import RealDisk
from neumann.storage.store import compaction
from neumann.storage.store.manifests import load_newest
from tests.support.polling import wait_until

pytestmark = pytest.mark.integration

MB = 1_000_000


def manifest_of(data):
    return load_newest(RealDisk(), f"{data}/store")


def raw_bytes(data):
    return sum(ref.raw_bytes for ref in manifest_of(data).tables)


def files_with(directory, secret):
    """Search for the middle of the secret, because LZ4 may compress its ends with the bytes around it."""
    middle = secret[8:-8]
    return [path for path in directory.rglob("*") if path.is_file() and middle in path.read_bytes()]


def megabyte(part):
    return [neumann.Put("t", f"{part}/{number}", os.urandom(MB // 100)) for number in range(100)]


def test_erasing_as_the_security_guide_describes_it(tmp_path):
    secret = os.urandom(63) + b"\x92"  # LZ4 compresses this last byte with the start of the next value.
    with neumann.sync.open(tmp_path, timeout_s=60) as db:
        for key in "deleted", "replaced":
            db.put("users", key, secret)
        db.compact()
        db.delete("users", "deleted")
        db.put("users", "replaced", "anonymous")
        assert db.compact().pinned_bytes
    assert not files_with(tmp_path / "store", secret)
    assert files_with(tmp_path / "raft/wal", secret)
    assert files_with(tmp_path / "raft/snapshots", secret)

    short = {"retain_entries": 0, "keep_newest": 1, "keep_hourly_days": 0, "keep_age_min_s": 0}
    with neumann.sync.open(tmp_path, timeout_s=60, **short) as db:
        assert not db.compact().pinned_bytes
    assert not files_with(tmp_path, secret)


def test_an_empty_store_and_one_without_live_rows(tmp_path):
    with neumann.sync.open(tmp_path, timeout_s=60) as db:
        assert db.compact() == neumann.CompactResult(0, 0, 0, 4)
        db.batch(megabyte(0))
        db.snapshot()
        db.delete_all("t")
        result = db.compact()
        assert result.bytes_before > MB
        assert result.bytes_after == 0


def test_a_few_deleted_large_rows_among_many_small_ones_are_freed(tmp_path):
    with neumann.sync.open(tmp_path, timeout_s=60) as db:
        db.batch([neumann.Put("t", f"{number:04}", number) for number in range(5000)])
        large = [f"{number:04}" for number in range(0, 5000, 400)]
        for key in large:
            db.put("t", key, os.urandom(MB))
        db.snapshot()
        [largest] = tmp_path.glob("store/*.table")
        db.batch([neumann.Delete("t", key) for key in large])
        db.snapshot()
        wait_until(lambda: not largest.exists(), "the merge is installed, and its inputs are released")
        assert db.count("t") == 5000 - len(large)
    assert raw_bytes(tmp_path) < MB


@pytest.mark.release
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("live_mb", [10, 70])
def test_200_short_runs_do_not_pile_up_table_files(tmp_path, live_mb):
    """Each run overwrites a megabyte, takes a snapshot and ends."""
    with neumann.sync.open(tmp_path, timeout_s=60) as db:
        for part in range(live_mb):
            db.batch(megabyte(part))
        db.compact()
    counts, sizes = [], []
    for run in range(200):
        with neumann.sync.open(tmp_path, timeout_s=60) as db:
            db.batch(megabyte(run % live_mb))
            db.snapshot()
        counts.append(len(manifest_of(tmp_path).tables))
        sizes.append(raw_bytes(tmp_path) / (live_mb * MB))
    print(f"at most {max(counts)} table files, with {max(sizes):.1f} times the live data")
    assert max(counts) <= 3 * compaction.FAN
    if 3 * live_mb * MB < compaction.SMALL_MERGE_BYTES_MAX:
        assert max(sizes) <= 3


@pytest.mark.parametrize(
    "live_mb", [2, pytest.param(60, marks=pytest.mark.release), pytest.param(200, marks=pytest.mark.release)]
)
async def test_an_automatic_restore_finishes_only_a_small_pending_merge(tmp_path, live_mb):
    for name in "idle", "pending":
        (tmp_path / name).mkdir()
    async with neumann.open(tmp_path / "data", timeout_s=120) as db:
        for part in range(live_mb):
            await db.batch(megabyte(part))
        await db.snapshot()
        await db.batch(megabyte(0))
        await db.backup(tmp_path / "idle")
        db.node.replica.full_merges.order()
        await db.node.pause_writes(600.0)  # so that no marker installs it
        await db.backup(tmp_path / "pending")
    pending = manifest_of(tmp_path / "data")
    assert pending.compaction is not None
    for name in "idle", "pending":
        began_s, restored = time.monotonic(), tmp_path / f"from-{name}"
        async with neumann.open(
            restored, protect=tmp_path / name, restore_if_missing=True, timeout_s=120
        ) as db:
            print(f"{live_mb} MB, {name}: restored in {time.monotonic() - began_s:.2f} s")
            assert await db.count("t") == 100 * live_mb
    assert (pending.tables[-1] not in manifest_of(restored).tables) == compaction.is_small(pending.tables)
