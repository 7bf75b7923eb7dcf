"""Recovery of a busy shop of 300,000 orders, beside 0.6.0 and Litestream; with --large, of 3,000,000."""

# Both releases restore a recorded log of real clients. This release also restores the longest log that its
# defaults allow. For 0.6.0, whose limit is `backup_log_bytes`, that time is extrapolated from the recorded
# log. With --large, the baseline is 0.7.0: it restores the longest log of this release, and that time is
# extrapolated to the same limit.

from __future__ import annotations

import os
import shutil
from pathlib import Path

from bench.harness import shop_node, shop_repositories, shop_sqlite, usage
from bench.harness.baseline import install
from bench.harness.grown_store import TIMEOUT_S, copy_repository
from bench.harness.load import Missing
from bench.harness.measured import Measured, Round, progress, tell
from bench.harness.shop_repositories import LONGEST, MISTAKES, NO_LOG, RECORDED, Shop
from bench.harness.stage import OURS, THEIRS, Stage
from neumann.config import BackupConfig
from tests.procedures.releases import ROOT
from tests.support import bucket as buckets
from tests.support.cluster import BIN
from tests.support.shop import ORDERS, WRITES_PER_VISIT

_BASELINE, _LARGE_BASELINE = "0.6.0", "0.7.0"
_ROWS, _LARGE_ROWS = 300_000, 3_000_000
_RECORDED_VISITS = 2000
_QUICK_DIVISOR = 30
"""With --quick, the store and `backup_log_bytes` are this many times smaller."""
_QUICK_VISITS = 300
_MEANINGS = {
    "replay_ratio": f"the CPU time of {_BASELINE} for each replayed write",
    "restore_ratio": f"the time of {_BASELINE}, automatic restore with the longest log of each release",
    "diff_ratio": f"the bytes of the backup that {_BASELINE} downloads for a diff of {MISTAKES} rows",
    "litestream_ratio": "as fast as Litestream, restore of the longest log",
    "writers_ratio": "the CPU time of `history TABLE` for each write, list of writers",
}
_LARGE_MEANINGS = {"restore_ratio": _MEANINGS["restore_ratio"].replace(_BASELINE, _LARGE_BASELINE)}
_RESTORE = """
import neumann.sync
with neumann.sync.open(
    {data!r}, protect={repo!r}, restore_if_missing=True, backup_every=0, timeout_s={timeout_s}
) as db:
    db.get({table!r}, "any")
    done()
    for key, revision in {revisions!r}.items():
        assert db.get({table!r}, key).revision == revision, key
"""
_DIFF = """
import neumann
assert len(list(neumann.Repository({repo!r}).diff(*{bounds!r}))) == {count}
done()
"""


def measure(stage: Stage) -> Measured:
    """The restores take turns in each round. The other figures are taken once, and not with --large."""
    divisor = _QUICK_DIVISOR if stage.quick else 1
    rows = (_LARGE_ROWS if stage.large else _ROWS) // divisor
    backup_log_bytes = BackupConfig().backup_log_bytes // divisor
    root = (stage.keep or stage.root) / f"busy_store-{rows}"
    shop = shop_repositories.prepare(
        root, rows, _QUICK_VISITS if stage.quick else _RECORDED_VISITS, backup_log_bytes
    )
    longest = shop.logs[LONGEST]
    visits = longest.writes // WRITES_PER_VISIT
    has_litestream = THEIRS in stage.sides and not stage.large
    replica = _litestream_replica(root, rows, visits) if has_litestream else None
    sizes = shop.sizes | {"longest_log_mb": longest.size_bytes / 1e6, "longest_log_writes": longest.writes}
    rounds: list[Round] = [{OURS: sizes}]
    if stage.prepare:
        return Measured.of_ratios("busy_store", _MEANINGS, rounds, _BASELINE)

    scratch = stage.root / "busy_store"
    version = _LARGE_BASELINE if stage.large else _BASELINE
    baseline = install(stage.root, version).directory if THEIRS in stage.sides else None
    if stage.large:
        rounds.append(_large_restores(shop, baseline, scratch, backup_log_bytes))
        return Measured.of_ratios("busy_store", _LARGE_MEANINGS, rounds, version)
    for number in range(1, stage.rounds + 1):
        figures = _restores(shop, baseline, scratch, backup_log_bytes)
        if replica is not None:
            used = shop_sqlite.restore(replica, scratch, visits)
            figures[OURS] |= {
                "litestream_restore_s": used.wall_s,
                "litestream_peak_mib": used.peak_mib,
                "litestream_ratio": used.wall_s / figures[OURS]["longest_restore_s"],
            }
        rounds.append(figures)
        tell("busy_store", number, stage.rounds, figures)
    progress("busy_store: diffs, histories and a running node")
    rounds.append(_diffs(shop, baseline, scratch))
    rounds.append({OURS: _histories(shop) | shop_node.measure(root / NO_LOG, scratch, rows)})
    return Measured.of_ratios("busy_store", _MEANINGS, rounds, _BASELINE)


def _litestream_replica(root: Path, rows: int, visits: int) -> Path | None:
    try:
        shop_sqlite.prepare(root / "litestream", rows, visits)
    except Missing as error:
        progress(f"busy_store: without Litestream: {error}")
        return None
    return root / "litestream"


def _restores(
    shop: Shop, baseline: Path | None, scratch: Path, backup_log_bytes: int
) -> dict[str, dict[str, float]]:
    """The cost of a replay is that of a restore, less that of a restore without log."""
    log = shop.logs[RECORDED]
    fixed, recorded, longest = (_restore(shop, name, ROOT, scratch) for name in (NO_LOG, RECORDED, LONGEST))
    ours = {
        "no_log_restore_s": fixed.wall_s,
        "replay_us_per_write": (recorded.cpu_s - fixed.cpu_s) / log.writes * 1e6,
        "longest_replay_us_per_write": (longest.cpu_s - fixed.cpu_s) / shop.logs[LONGEST].writes * 1e6,
        "longest_restore_s": longest.wall_s,
        "longest_restore_peak_mib": longest.peak_mib,
    }
    if baseline is None:
        return {OURS: ours}
    fixed, recorded = (_restore(shop, name, baseline, scratch) for name in (NO_LOG, RECORDED))
    replay_s = (recorded.wall_s - fixed.wall_s) * backup_log_bytes / log.size_bytes
    theirs = {
        "no_log_restore_s": fixed.wall_s,
        "replay_us_per_write": (recorded.cpu_s - fixed.cpu_s) / log.writes * 1e6,
        "extrapolated_restore_s": fixed.wall_s + replay_s,
    }
    ours["replay_ratio"] = ours["replay_us_per_write"] / theirs["replay_us_per_write"]
    ours["restore_ratio"] = longest.wall_s / theirs["extrapolated_restore_s"]
    return {OURS: ours, THEIRS: theirs}


def _large_restores(shop: Shop, baseline: Path | None, scratch: Path, backup_log_bytes: int) -> Round:
    """The recorded log is left out: its replay is lost in the noise of copying a large backup."""
    log = shop.logs[LONGEST]
    fixed, longest = (_restore(shop, name, ROOT, scratch) for name in (NO_LOG, LONGEST))
    ours = {
        "no_log_restore_s": fixed.wall_s,
        "longest_replay_us_per_write": (longest.cpu_s - fixed.cpu_s) / log.writes * 1e6,
        "longest_restore_s": longest.wall_s,
        "longest_restore_peak_mib": longest.peak_mib,
    }
    if baseline is None:
        return {OURS: ours}
    same_log_s, fixed_s = (_restore(shop, name, baseline, scratch).wall_s for name in (LONGEST, NO_LOG))
    theirs = {
        "no_log_restore_s": fixed_s,
        "same_log_restore_s": same_log_s,
        "extrapolated_restore_s": fixed_s + (same_log_s - fixed_s) * backup_log_bytes / log.size_bytes,
    }
    ours["restore_ratio"] = longest.wall_s / theirs["extrapolated_restore_s"]
    return {OURS: ours, THEIRS: theirs}


def _restore(shop: Shop, name: str, release: Path, scratch: Path) -> usage.Usage:
    """From the start of an application without a data directory until its first get has returned."""
    copy_repository(shop.root / name, scratch / "repo")
    os.sync()
    script = _RESTORE.format(
        data=str(scratch / "data"),
        repo=str(scratch / "repo"),
        timeout_s=TIMEOUT_S,
        table=ORDERS,
        revisions=shop.logs[name].revisions,
    )
    used = usage.of_script(script, release)
    shutil.rmtree(scratch)
    return used


def _diffs(shop: Shop, baseline: Path | None, scratch: Path) -> Round:
    ours = _diff(shop, RECORDED, ROOT, scratch) | _diff(shop, LONGEST, ROOT, scratch)
    if baseline is None:
        return {OURS: ours}
    theirs = _diff(shop, RECORDED, baseline, scratch)
    ours["diff_ratio"] = ours["recorded_diff_backup_mb"] / theirs["recorded_diff_backup_mb"]
    return {OURS: ours, THEIRS: theirs}


def _diff(shop: Shop, name: str, release: Path, scratch: Path) -> dict[str, float]:
    """The diff of the mistake at the end of a log, from an S3 mock."""
    copy_repository(shop.root / name, scratch / "repo", as_bucket=True)
    script = _DIFF.format(repo=f"{buckets.LOCATION}/repo", bounds=shop.logs[name].mistake, count=MISTAKES)
    with buckets.serving(scratch) as bucket:
        used = usage.of_script(script, release, bucket.environ)
    shutil.rmtree(scratch)
    return {
        f"{name}_diff_backup_mb": bucket.table_bytes / 1e6,
        f"{name}_diff_requests": bucket.requests,
        f"{name}_diff_cpu_s": used.cpu_s,
    }


def _histories(shop: Shop) -> dict[str, float]:
    """The CPU time of each command for the longest log, less that without log."""

    def us_per_write(*table: str) -> float:
        command = [str(BIN / "neumann-admin"), "history", *table, "--from", str(shop.start), "--quiet"]
        fixed, full = (usage.of_command([*command, "--repo", shop.root / name]) for name in (NO_LOG, LONGEST))
        return (full.cpu_s - fixed.cpu_s) / shop.logs[LONGEST].writes * 1e6

    writers, table = us_per_write(), us_per_write(ORDERS)
    return {"writers_us_per_write": writers, "history_us_per_write": table, "writers_ratio": writers / table}
