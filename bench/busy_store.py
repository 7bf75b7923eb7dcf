"""Recovery of a busy shop of 300,000 orders, beside Litestream; with --large, of 3,000,000.

The shop (tests/support/shop.py) is a model application, in which each *visit* makes ten writes. A restore
takes longest just before the next backup is due, because it then has the most log to replay. So
harness/shop_repositories.py prepares repositories with the same backup, and logs of different lengths after
it:

    NO_LOG    no log, which gives the fixed cost of each operation
    RECORDED  a short log, written by real clients
    LONGEST   the longest log that the default settings allow
    GROWN     a later backup, taken after several times the writes of LONGEST

In a further repository, the shop has really run until its node began a backup, and has crashed then
(harness/shop_crash.py).

The peers are the release that --against names, and Litestream. Litestream takes a snapshot only once a day,
so its worst case does not shrink with our log. It restores `_LITESTREAM_VISITS`, and for the figures named
`same_writes` only the visits of the longest log.

The shop has orders under UUID keys, and eight clients that run transactions, jobs and expiring sessions. All
settings are the defaults, and each repository is a local directory. Each restore is timed once in a round.

- Before the crash, the clients run at full speed. They make the leader probe its repository as often as it
  would at 100 writes a second.
- The longest log repeats a recording of 20,000 writes on other rows. A real node takes the same rows in
  batches, and its table files give the price of the backups (harness/shop_costs.py). The planned deployment
  starts from that node's last files, takes its backup during 100 writes a second, and is measured once.
- Litestream replicates 320,000 writes, which is almost an hour of the shop, at SQLite's full speed and in
  large transactions. So it stores fewer versions of each page than over hours, but has compacted less.

Figures, besides the ratios in `_MEANINGS`:
    LOG_restore_s                 from the start of an application with an empty disk until its first get
    crashed_restore_s             the same after the real crash, which has left `crashed_log_mb` of log
    crashed_start_s               that time together with the wait for the former writer
    longest_replay_us_per_write   the CPU time to replay one write
    LOG_diff_*                    the cost of finding five mistaken updates at the end of that log, on S3
    writers_us_per_write          the CPU time for each write of `history`, which lists the writers
    history_us_per_write          the same for `history TABLE`

The modules shop_costs, shop_deployment and shop_node add and explain further figures.
"""

import os
import shutil
from collections.abc import Mapping
from pathlib import Path

from bench.harness import (
    shop_costs,
    shop_crash,
    shop_deployment,
    shop_node,
    shop_repositories,
    shop_sqlite,
    usage,
)
from bench.harness.baseline import install
from bench.harness.grown_store import TIMEOUT_S, copy_repository
from bench.harness.load import Missing
from bench.harness.measured import Measured, Round, print_round, progress
from bench.harness.shop_repositories import GROWN, LONGEST, MISTAKES, NO_LOG, RECORDED, Shop
from bench.harness.stage import OURS, THEIRS, Stage
from neumann.backup.files import writer_record
from neumann.config import BackupConfig
from tests.support import bucket as buckets
from tests.support.cluster import BIN
from tests.support.releases import ROOT
from tests.support.shop import ORDERS, WRITES_PER_VISIT

_ROWS = 300_000
_LARGE_ROWS = 3_000_000
_RECORDED_VISITS = 2000
_QUICK_DIVISOR = 30
"""With --quick, the store and `backup_log_bytes` are this many times smaller."""
_QUICK_VISITS = 300
_QUICK_SETTINGS = {"backup_log_bytes": 2**20, "archive_timeout": 1}
"""With --quick, the shop that crashes gets these settings, so that it takes a backup soon."""
_LITESTREAM_VISITS = 32_000
"""Almost an hour of the shop's writes."""
_CRASHED = "crashed"
_MEANINGS = {
    "planned_ratio": "the worst recovery time, downtime of a planned deployment",
    "against_ratio": "as fast as the earlier release, restore of the longest log",
    "crashed_litestream_ratio": "as fast as Litestream, restore after a crash just before a backup",
    "same_writes_litestream_ratio": "as fast as Litestream with no more writes than the longest log has",
    "litestream_ratio": "as fast as Litestream, restore of the longest log with default settings",
    "writers_ratio": "the CPU time of `history TABLE` for each write, list of writers",
}

# These scripts run in processes of their own. `usage.of_script` measures each until it calls `done()`.
_RESTORE_SCRIPT = """
import neumann.sync
with neumann.sync.open(
    {data!r}, protect={repo!r}, restore_if_missing=True, backup_every=0, timeout_s={timeout_s}
) as db:
    db.get({table!r}, "any")
    done()
    for key, revision in {revisions!r}.items():
        assert db.get({table!r}, key).revision == revision, key
"""
_DIFF_SCRIPT = """
import neumann
assert len(list(neumann.Repository({repo!r}).diff(*{bounds!r}))) == {count}
done()
"""


def measure(stage: Stage) -> Measured:
    """Time every restore in each round, and measure the rest once.

    With --large, only restores and the deployment are timed.

    `stage` has the options of the run. Figures are grouped by side: OURS is neumann, THEIRS the peer.
    """
    # Prepare the repositories, or reuse those that --keep has kept.
    divisor = _QUICK_DIVISOR if stage.quick else 1
    rows = (_LARGE_ROWS if stage.large else _ROWS) // divisor
    backup_log_bytes = BackupConfig().backup_log_bytes // divisor
    root = (stage.keep or stage.root) / f"busy_store-{rows}"
    shop = shop_repositories.prepare(
        root, rows, _QUICK_VISITS if stage.quick else _RECORDED_VISITS, backup_log_bytes
    )
    longest = shop.logs[LONGEST]
    visits = longest.writes // WRITES_PER_VISIT
    shop_crash.prepare(root / NO_LOG, root / _CRASHED, rows, _QUICK_SETTINGS if stage.quick else {})
    replicas = {}
    if THEIRS in stage.sides and not stage.large:
        visits_of = {"litestream": _LITESTREAM_VISITS // divisor, "same_writes_litestream": visits}
        replicas = _litestream_replicas(root, rows, visits_of)
    sizes = shop.sizes | {
        "longest_log_writes": longest.writes,
        "crashed_log_mb": shop_crash.log_bytes(root / NO_LOG, root / _CRASHED) / 1e6,
    }
    rounds: list[Round] = [{OURS: sizes | shop_costs.figures(shop)}]
    if stage.prepare:
        return Measured.of_ratios("busy_store", _MEANINGS, rounds, stage.against or "")

    scratch = stage.root / "busy_store"
    releases = [(OURS, ROOT)]
    if stage.against and THEIRS in stage.sides:
        releases.append((THEIRS, install(stage.root, stage.against).directory))

    # Time a planned deployment once, and the restores in each round. The releases take turns going first.
    grown_visits = (len(shop.tables) - 1) * shop.logs[RECORDED].writes // WRITES_PER_VISIT
    deployment = shop_deployment.measure(root / GROWN, scratch, rows, grown_visits)
    rounds.append({OURS: deployment})
    print_round("busy_store", 1, 1, rounds[-1])
    for number in range(1, stage.rounds + 1):
        order = releases if number % 2 else releases[::-1]
        sides = _time_restores(shop, order, scratch)
        figures = sides[OURS]
        figures["planned_ratio"] = deployment["planned_downtime_s"] / figures["longest_restore_s"]
        if THEIRS in sides:
            figures["against_ratio"] = sides[THEIRS]["longest_restore_s"] / figures["longest_restore_s"]
        if replicas:
            figures |= _compare_with_litestream(root, replicas, scratch, figures)
        rounds.append(sides)
        print_round("busy_store", number, stage.rounds, rounds[-1])

    if not stage.large:
        progress("busy_store: diffs, histories and a running node")
        rounds.append({OURS: _measure_diff(shop, RECORDED, scratch) | _measure_diff(shop, LONGEST, scratch)})
        rounds.append({OURS: _measure_history(shop) | shop_node.measure(root / NO_LOG, scratch, rows)})
    return Measured.of_ratios("busy_store", _MEANINGS, rounds, stage.against or "")


def _litestream_replicas(root: Path, rows: int, visits_of: dict[str, int]) -> dict[str, int]:
    """Create a replica of the shop for each name, after that many visits. Return those that exist."""
    try:
        for name, visits in visits_of.items():
            shop_sqlite.prepare(root / name, rows, visits)
    except Missing as error:
        progress(f"busy_store: without Litestream: {error}")
        return {}
    return visits_of


def _compare_with_litestream(
    root: Path, visits_of: dict[str, int], scratch: Path, ours: dict[str, float]
) -> dict[str, float]:
    """Restore each of Litestream's replicas. Return its figures, and its times over those of our restores."""
    figures: dict[str, float] = {}
    for name, visits in visits_of.items():
        used = shop_sqlite.restore(root / name, scratch, visits)
        figures |= {
            f"{name}_restore_s": used.wall_s,
            f"{name}_peak_mib": used.peak_mib,
            f"{name}_ratio": used.wall_s / ours["longest_restore_s"],
        }
    return figures | {"crashed_litestream_ratio": figures["litestream_restore_s"] / ours["crashed_restore_s"]}


def _time_restores(
    shop: Shop, releases: list[tuple[str, Path]], scratch: Path
) -> dict[str, dict[str, float]]:
    """Time one round of restores, and return the figures by side.

    This checkout (`ROOT`) restores NO_LOG and the crashed shop. Then each of the `releases`, which are pairs
    of a side and a directory, restores the longest log.
    """
    no_log = _time_restore(shop.root / NO_LOG, shop.logs[NO_LOG].revisions, ROOT, scratch)
    crashed = _time_restore(shop.root / _CRASHED, {}, ROOT, scratch)
    crashed_start = _time_restore(shop.root / _CRASHED, {}, ROOT, scratch, with_wait=True)
    longest = {
        side: _time_restore(shop.root / LONGEST, shop.logs[LONGEST].revisions, release, scratch)
        for side, release in releases
    }

    sides = {
        side: {"longest_restore_s": used.wall_s, "longest_restore_cpu_s": used.cpu_s}
        for side, used in sorted(longest.items())
    }
    replay_cpu_s = longest[OURS].cpu_s - no_log.cpu_s
    sides[OURS] |= {
        "longest_restore_peak_mib": longest[OURS].peak_mib,
        "longest_replay_us_per_write": replay_cpu_s / shop.logs[LONGEST].writes * 1e6,
        "no_log_restore_s": no_log.wall_s,
        "crashed_restore_s": crashed.wall_s,
        "crashed_start_s": crashed_start.wall_s,
    }
    return sides


def _time_restore(
    repo: Path, revisions: Mapping[str, int], release: Path, scratch: Path, *, with_wait: bool = False
) -> usage.Usage:
    """Measure an application without a data directory, from its start until its first get has returned.

    Afterwards, the orders with the keys in `revisions` must have those revisions. Only `with_wait` keeps the
    writer record, for whose holder a start waits after a crash.
    """
    copy_repository(repo, scratch / "repo")
    if not with_wait:
        (scratch / "repo" / writer_record.KEY).unlink(missing_ok=True)
    for table in scratch.rglob("*.table"):
        table.read_bytes()  # These are only linked, so the first restore alone would find them uncached.
    os.sync()

    script = _RESTORE_SCRIPT.format(
        data=str(scratch / "data"),
        repo=str(scratch / "repo"),
        timeout_s=TIMEOUT_S,
        table=ORDERS,
        revisions=revisions,
    )
    used = usage.of_script(script, release)
    shutil.rmtree(scratch)
    return used


def _measure_diff(shop: Shop, log_name: str, scratch: Path) -> dict[str, float]:
    """Measure the diff of the mistaken updates at the end of a log, which is read from an S3 mock."""
    copy_repository(shop.root / log_name, scratch / "repo", as_bucket=True)
    script = _DIFF_SCRIPT.format(
        repo=f"{buckets.LOCATION}/repo", bounds=shop.logs[log_name].mistake, count=MISTAKES
    )
    with buckets.serving(scratch) as bucket:
        used = usage.of_script(script, ROOT, bucket.environ)
    shutil.rmtree(scratch)
    return {
        f"{log_name}_diff_backup_mb": bucket.table_bytes / 1e6,
        f"{log_name}_diff_requests": bucket.requests,
        f"{log_name}_diff_cpu_s": used.cpu_s,
    }


def _measure_history(shop: Shop) -> dict[str, float]:
    """Measure `neumann-admin history` without a table, when it lists the writers, and for the orders."""

    def us_per_write(*table: str) -> float:
        command = [str(BIN / "neumann-admin"), "history", *table, "--from", str(shop.start), "--quiet"]
        no_log = usage.of_command([*command, "--repo", shop.root / NO_LOG])
        longest = usage.of_command([*command, "--repo", shop.root / LONGEST])
        return (longest.cpu_s - no_log.cpu_s) / shop.logs[LONGEST].writes * 1e6

    writers = us_per_write()
    table = us_per_write(ORDERS)
    return {"writers_us_per_write": writers, "history_us_per_write": table, "writers_ratio": writers / table}
