"""Recovery of a busy shop of 300,000 orders, beside Litestream; with --large, of 3,000,000."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from bench.harness import shop_costs, shop_deployment, shop_node, shop_repositories, shop_sqlite, usage
from bench.harness.baseline import install
from bench.harness.grown_store import TIMEOUT_S, copy_repository
from bench.harness.load import Missing
from bench.harness.measured import Measured, Round, progress, tell
from bench.harness.shop_repositories import GROWN, LIMITED, LONGEST, MISTAKES, NO_LOG, RECORDED, Shop
from bench.harness.stage import OURS, THEIRS, Stage
from neumann.config import BackupConfig
from tests.support import bucket as buckets
from tests.support.cluster import BIN
from tests.support.releases import ROOT
from tests.support.shop import ORDERS, WRITES_PER_VISIT

_ROWS, _LARGE_ROWS = 300_000, 3_000_000
_RECORDED_VISITS = 2000
_QUICK_DIVISOR = 30
"""With --quick, the store and `backup_log_bytes` are this many times smaller."""
_QUICK_VISITS = 300
_MEANINGS = {
    "planned_ratio": "the worst recovery time, downtime of a planned deployment",
    "against_ratio": "as fast as the earlier release, restore of the longest log",
    "limited_litestream_ratio": "as fast as Litestream, restore of the longest log with a limit of 32 MiB",
    "litestream_ratio": "as fast as Litestream, restore of the longest log with default settings",
    "writers_ratio": "the CPU time of `history TABLE` for each write, list of writers",
}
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
    """Each round times every restore, and the releases take turns going first. The rest is measured once.
    With --large, only restores and the deployment are timed."""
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
    sizes = shop.sizes | {"longest_log_writes": longest.writes}
    rounds: list[Round] = [{OURS: sizes | shop_costs.figures(shop)}]
    if stage.prepare:
        return Measured.of_ratios("busy_store", _MEANINGS, rounds, stage.against or "")

    scratch = stage.root / "busy_store"
    releases = [(OURS, ROOT)]
    if stage.against and THEIRS in stage.sides:
        releases.append((THEIRS, install(stage.root, stage.against).directory))
    deployment = shop_deployment.measure(root / GROWN, scratch, rows, visits)
    rounds.append({OURS: deployment})
    tell("busy_store", 1, 1, rounds[-1])
    for number in range(1, stage.rounds + 1):
        sides = _restores(shop, releases if number % 2 else releases[::-1], scratch)
        figures = sides[OURS]
        figures["planned_ratio"] = deployment["planned_downtime_s"] / figures["longest_restore_s"]
        if THEIRS in sides:
            figures["against_ratio"] = sides[THEIRS]["longest_restore_s"] / figures["longest_restore_s"]
        if replica is not None:
            used = shop_sqlite.restore(replica, scratch, visits)
            figures |= {
                "litestream_restore_s": used.wall_s,
                "litestream_peak_mib": used.peak_mib,
                "litestream_ratio": used.wall_s / figures["longest_restore_s"],
                "limited_litestream_ratio": used.wall_s / figures["limited_restore_s"],
            }
        rounds.append(sides)
        tell("busy_store", number, stage.rounds, rounds[-1])
    if not stage.large:
        progress("busy_store: diffs, histories and a running node")
        rounds.append({OURS: _diff(shop, RECORDED, scratch) | _diff(shop, LONGEST, scratch)})
        rounds.append({OURS: _histories(shop) | shop_node.measure(root / NO_LOG, scratch, rows)})
    return Measured.of_ratios("busy_store", _MEANINGS, rounds, stage.against or "")


def _litestream_replica(root: Path, rows: int, visits: int) -> Path | None:
    try:
        shop_sqlite.prepare(root / "litestream", rows, visits)
    except Missing as error:
        progress(f"busy_store: without Litestream: {error}")
        return None
    return root / "litestream"


def _restores(shop: Shop, releases: list[tuple[str, Path]], scratch: Path) -> dict[str, dict[str, float]]:
    """The releases restore the longest log in the given order. The cost of a replay is that of a restore,
    less that of one without log."""
    fixed, limited = (_restore(shop, name, ROOT, scratch) for name in (NO_LOG, LIMITED))
    longest = {side: _restore(shop, LONGEST, release, scratch) for side, release in releases}
    sides = {
        side: {"longest_restore_s": used.wall_s, "longest_restore_cpu_s": used.cpu_s}
        for side, used in sorted(longest.items())
    }
    sides[OURS] |= {
        "longest_restore_peak_mib": longest[OURS].peak_mib,
        "longest_replay_us_per_write": (longest[OURS].cpu_s - fixed.cpu_s) / shop.logs[LONGEST].writes * 1e6,
        "no_log_restore_s": fixed.wall_s,
        "limited_restore_s": limited.wall_s,
    }
    return sides


def _restore(shop: Shop, name: str, release: Path, scratch: Path) -> usage.Usage:
    """From the start of an application without a data directory until its first get has returned."""
    copy_repository(shop.root / name, scratch / "repo")
    for table in scratch.rglob("*.table"):
        table.read_bytes()  # These are only linked, so the first restore alone would find them uncached.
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


def _diff(shop: Shop, name: str, scratch: Path) -> dict[str, float]:
    """The diff of the mistake at the end of a log, from an S3 mock."""
    copy_repository(shop.root / name, scratch / "repo", as_bucket=True)
    script = _DIFF.format(repo=f"{buckets.LOCATION}/repo", bounds=shop.logs[name].mistake, count=MISTAKES)
    with buckets.serving(scratch) as bucket:
        used = usage.of_script(script, ROOT, bucket.environ)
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
