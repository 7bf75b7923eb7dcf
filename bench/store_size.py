"""What a small diff and a restore cost on a store of 2 GB; with --large, a disaster at 10 GB instead.

It checks that a diff does not get slower with the size of the store, and that a restore downloads a backup
only about once. harness/grown_store.py creates the stores and their repositories. An *automatic* restore is
one that `open(restore_if_missing=True)` does, and it is timed until the first get. The peer is restic, which
restores the files of the same backup.

The store has values of 16 KB, and has just been backed up. The S3 mock has 30 ms of latency and 50 MB/s, and
its restore is measured once. --large needs 45 GB of disk.

Figures, besides the ratios in `_MEANINGS`:
    diff_cpu_s, small_diff_cpu_s  a diff of five changes, on the store and on one of a tenth of its size
    restore_s, s3_restore_s       a restore from a directory, and from an S3 mock with a limited link

Figures with --large:
    until_first_get_s  from the start of the restore until a row is read
    until_safe_s       until the status is SAFE, which means protected again, and a new backup is verified
    diff_and_revert_s  the time to undo a mistaken delete of 1,000 rows
"""

import os
import shutil
import statistics
import subprocess
import time
from pathlib import Path
from unittest import mock

import neumann
import neumann.sync
from bench.harness import orders
from bench.harness.grown_store import (
    TABLE,
    TIMEOUT_S,
    GrownStore,
    copy_repository,
    grow,
    open_store,
    value,
    wait_until_safe,
)
from bench.harness.load import Missing
from bench.harness.measured import Measured, Round, growth, print_round, progress
from bench.harness.stage import OURS, THEIRS, Stage
from tests.support import bucket as buckets

_MEGABYTES = 2000
_QUICK_MEGABYTES = 100
_LARGE_MEGABYTES = 10_000
_CHANGES = 5
_DIFFS = 21
_MISTAKEN_ROWS = 1000
_LATENCY_S = 0.03
_LINK_BYTES_PER_S = 50e6
_MEANINGS = {
    "diff_cpu_ratio": "CPU time of a small diff over that on a store of a tenth of the size",
    "restore_bytes_ratio": "bytes that a restore downloads over the backup's size",
    "safe_bytes_ratio": "the same until the store is SAFE, and its first backup is checked",
    "restic_rate_ratio": "as fast as restic, automatic restore from a directory",
    "link_rate_ratio": "the rate of the link, automatic restore from an S3 mock with 30 ms and 50 MB/s",
}


def measure(stage: Stage) -> Measured:
    """Measure all figures on one store. Only the restore from a directory has several rounds.

    `stage` has the options of the run. Figures are grouped by side: OURS is neumann, THEIRS the peer.
    """
    root = stage.root / "store_size"
    if stage.large:
        return _disaster(root, stage.megabytes or _LARGE_MEGABYTES)
    has_peer = THEIRS in stage.sides
    if has_peer and not shutil.which("restic"):
        raise Missing("restic is not installed: apt-get install restic")

    megabytes = stage.megabytes or (_QUICK_MEGABYTES if stage.quick else _MEGABYTES)
    small_store = grow(root / "small", max(1, megabytes // 10))
    store = grow(root / "large", megabytes)
    diffs = _compare_diffs(small_store, store)

    # The restores need only the repository.
    shutil.rmtree(store.data)
    rounds: list[Round] = [
        {OURS: diffs | {"backup_mb": store.backup_bytes / 1e6} | _restore_from_s3(root, store)}
    ]

    if has_peer:
        _restic(root, "init")
        _restic(root, "backup", "--compression", "off", str(store.backup))
    for number in range(1, stage.rounds + 1):
        our_s = _restore_from_directory_s(root, store)
        figures = {OURS: {"restore_s": our_s}}
        if has_peer:
            restic_s = _restic_restore_s(root)
            figures[THEIRS] = {"restore_s": restic_s}
            figures[OURS]["restic_rate_ratio"] = restic_s / our_s
        rounds.append(figures)
        print_round("store_size", number, stage.rounds, figures)

    shutil.rmtree(root)
    return Measured.of_ratios("store_size", _MEANINGS, rounds, "restic")


def _compare_diffs(small: GrownStore, large: GrownStore) -> dict[str, float]:
    """Time the same diff on both stores. They take turns, because the machine's speed changes over time."""
    small_since, large_since = _change_rows(small), _change_rows(large)
    pairs = [(_diff_cpu_s(small, small_since), _diff_cpu_s(large, large_since)) for _ in range(_DIFFS)]
    return {
        "diff_cpu_s": statistics.median(large_s for _, large_s in pairs),
        "small_diff_cpu_s": statistics.median(small_s for small_s, _ in pairs),
        "diff_cpu_ratio": statistics.median(large_s / small_s for small_s, large_s in pairs),
    }


def _change_rows(store: GrownStore) -> int:
    """Change a few rows, wait until the repository has them, and return the index before the changes."""
    with open_store(store.data, store.repo, backup_every=0) as db:
        since = db.index()
        for number in range(1, _CHANGES + 1):
            db.put(TABLE, orders.key(number), "changed")
        db.wait_protected(TIMEOUT_S)
    return since


def _diff_cpu_s(store: GrownStore, since: int) -> float:
    begin = time.process_time()
    changes = list(neumann.Repository(store.repo).diff(since))
    seconds = time.process_time() - begin
    assert len(changes) == _CHANGES
    return seconds


def _check_last_row(db: neumann.sync.Store, store: GrownStore) -> None:
    row = db.get(TABLE, orders.key(store.rows - 1))
    assert row is not None
    assert row.value == value(store.rows - 1)


def _restore_from_s3(root: Path, store: GrownStore) -> dict[str, float]:
    """Restore from an S3 mock. Count its bytes until the first get, and until the store is SAFE again."""
    progress("store_size: restoring from the S3 mock")
    repo = root / "bucket/repo"
    copy_repository(store.repo, repo, as_bucket=True)

    with buckets.serving(repo.parent, _LATENCY_S) as bucket, mock.patch.dict(os.environ, bucket.environ):
        bucket.bytes_per_s = _LINK_BYTES_PER_S
        begin = time.perf_counter()
        with open_store(root / "restored", f"{buckets.LOCATION}/repo", restore_if_missing=True) as db:
            _check_last_row(db, store)
            seconds = time.perf_counter() - begin
            restore_bytes = bucket.sent_bytes
            wait_until_safe(db, repo, store)
        safe_bytes = bucket.sent_bytes
    shutil.rmtree(root / "restored")

    return {
        "s3_restore_s": seconds,
        "restore_bytes_ratio": restore_bytes / store.backup_bytes,
        "safe_bytes_ratio": safe_bytes / store.backup_bytes,
        "link_rate_ratio": store.backup_bytes / seconds / _LINK_BYTES_PER_S,
    }


def _restore_from_directory_s(root: Path, store: GrownStore) -> float:
    """Restore from a directory, and return the seconds from `open` until the first get returns."""
    copy_repository(store.repo, root / "repo")
    os.sync()
    begin = time.perf_counter()
    with open_store(root / "restored", root / "repo", restore_if_missing=True, backup_every=0) as db:
        _check_last_row(db, store)
        seconds = time.perf_counter() - begin
    shutil.rmtree(root / "restored")
    shutil.rmtree(root / "repo")
    return seconds


def _restic_restore_s(root: Path) -> float:
    os.sync()
    begin = time.perf_counter()
    _restic(root, "restore", "latest", "--target", str(root / "restored"))
    seconds = time.perf_counter() - begin
    shutil.rmtree(root / "restored")
    return seconds


def _restic(root: Path, *arguments: str) -> None:
    options = "--quiet", "--repo", str(root / "restic"), "--cache-dir", str(root / "restic-cache")
    environ = {"PATH": os.environ["PATH"], "RESTIC_PASSWORD": "benchmark"}
    subprocess.run(["restic", *options, *arguments], env=environ, check=True, stdout=subprocess.DEVNULL)


def _disaster(root: Path, megabytes: int) -> Measured:
    """Lose all disks, restore from a directory, delete rows by mistake, and revert that."""
    store = grow(root, megabytes)
    shutil.rmtree(store.data)

    progress("store_size: all disks are lost; restoring")
    figures = {"rows_mb": float(megabytes), "backup_mb": store.backup_bytes / 1e6}
    begin = time.perf_counter()
    with open_store(store.data, store.repo, restore_if_missing=True) as db:
        _check_last_row(db, store)
        figures["until_first_get_s"] = time.perf_counter() - begin
        wait_until_safe(db, store.repo, store)
        figures["until_safe_s"] = time.perf_counter() - begin

        mistaken = range(min(store.rows, _MISTAKEN_ROWS))
        progress(f"store_size: deleting {len(mistaken):,} rows, and reverting that")
        since = db.index()
        db.batch(neumann.Delete(TABLE, orders.key(number)) for number in mistaken)
        begin = time.perf_counter()
        db.wait_protected(TIMEOUT_S)
        db.revert(neumann.Repository(store.repo).diff(since))
        figures["diff_and_revert_s"] = time.perf_counter() - begin

        for number in mistaken:
            row = db.get(TABLE, orders.key(number))
            assert row is not None
            assert row.value == value(number)

    shutil.rmtree(root)
    meaning = f"the time to revert {len(mistaken):,} rows over that of a restore, at {megabytes:,} MB"
    return Measured(
        "store_size", meaning, ({OURS: figures},), growth("diff_and_revert_s", "until_first_get_s")
    )
