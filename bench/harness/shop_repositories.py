"""Three repositories of the shop with one backup: without log, with a recorded log, and with the longest."""

from __future__ import annotations

import asyncio
import json
import shutil
import time
from contextlib import AsyncExitStack
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import neumann
import neumann.sync
from bench.harness import usage
from bench.harness.grown_store import TIMEOUT_S, copy_repository, open_store
from bench.harness.long_log import LongLog
from bench.harness.measured import progress
from neumann.config import BackupConfig
from neumann.env.lock import lock_holder
from neumann.format.names import Paths
from neumann.node.protection.log_limits import Replay
from tests.procedures.releases import create_at_level_3
from tests.support import shop

NO_LOG, RECORDED, LONGEST = "no-log", "recorded", "longest"
"""The directories of the repositories."""
MISTAKES = 5
_CHECKED_ROWS = 500
_POLL_S = 0.5
_TABLE_GROWTH = 0.54
"""The bytes of table files that a byte of the shop's log adds, as long as no merge removes old versions."""


class Log(NamedTuple):
    """The log that follows the backup in one repository."""

    writes: int
    size_bytes: int
    mistake: tuple[int, int]
    """The indexes around its last updates, which change MISTAKES orders."""
    revisions: dict[str, int]
    """Some of the orders that it wrote last. A restore must arrive at these revisions."""


class Shop(NamedTuple):
    """`start` is the index at which the logs begin, and `sizes` has figures of the store that wrote them."""

    root: Path
    start: int
    sizes: dict[str, float]
    logs: dict[str, Log]


def prepare(root: Path, rows: int, visits: int, backup_log_bytes: int) -> Shop:
    """Create the repositories in `root`, unless an earlier run has completed them."""
    description = root / "shop.json"
    if not description.exists():
        shutil.rmtree(root, ignore_errors=True)
        description.write_text(json.dumps(_create(root, rows, visits, backup_log_bytes)))
    start, sizes, logs = json.loads(description.read_text())
    return Shop(root, start, sizes, {name: Log(*log) for name, log in logs.items()})


def _create(root: Path, rows: int, visits: int, backup_log_bytes: int) -> tuple[Any, ...]:
    data, repo = root / "data", root / RECORDED
    repo.mkdir(parents=True)
    progress(f"busy_store: loading {rows:,} orders, and taking a backup")
    start, loaded = _load(data, repo, rows)
    copy_repository(repo, root / NO_LOG)
    backup_bytes = _disk_bytes(repo / "snapshots")

    progress(f"busy_store: recording {visits * shop.WRITES_PER_VISIT:,} writes")
    (since, until), node_mib = asyncio.run(_record(data, repo, rows, visits))
    copy_repository(repo, root / LONGEST)
    log = LongLog(root / LONGEST, start, loaded, visits)

    def described(count: int) -> Log:
        checked = islice(log.last_written().items(), _CHECKED_ROWS)
        return Log(
            count * visits * shop.WRITES_PER_VISIT,
            count * log.recorded_bytes,
            (since + log.offset, until + log.offset),
            {shop.key(number): revision for number, revision in checked},
        )

    logs = {NO_LOG: Log(0, 0, (start, start), {shop.key(0): loaded[0]}), RECORDED: described(1)}
    count = _repetitions_until_due(log, backup_bytes, backup_log_bytes)
    progress(f"busy_store: extending the log to {count * log.recorded_bytes / 1e6:,.0f} MB")
    for _ in range(count - 1):
        log.repeat()
    logs[LONGEST] = described(count)
    sizes = {
        "node_peak_mib": node_mib,
        "data_directory_mb": _disk_bytes(data) / 1e6,
        "backup_mb": backup_bytes / 1e6,
        "log_bytes_per_write": log.recorded_bytes / logs[RECORDED].writes,
    }
    shutil.rmtree(data)
    return start, sizes, logs


def _repetitions_until_due(log: LongLog, backup_bytes: int, backup_log_bytes: int) -> int:
    """How many repetitions make the next backup due. The table files grow with the log. A smaller
    `backup_log_bytes` stands for a scale model of the defaults, so it lowers the limit on entries too."""
    scale = BackupConfig().backup_log_bytes // backup_log_bytes
    count = 1
    while True:
        log_bytes = count * log.recorded_bytes
        table_bytes = backup_bytes + round(_TABLE_GROWTH * log_bytes)
        replay = Replay(count * log.recorded_entries * scale, log_bytes, table_bytes)
        if replay.is_too_long(backup_log_bytes) or replay.outweighs_store(backup_log_bytes):
            return count
        count += 1


def _load(data: Path, repo: Path, rows: int) -> tuple[int, list[int]]:
    """Return the index after the first backup, and the revision of each order."""
    revisions: list[int] = []
    create_at_level_3(data)  # so that the baseline can restore it
    with neumann.sync.open(data, timeout_s=TIMEOUT_S) as db:
        for batch in shop.batches(rows):
            revisions += [db.batch(batch)] * len(batch)
    with open_store(data, repo) as db:
        deadline = time.monotonic() + TIMEOUT_S
        while not ((protection := db.status().protection) and protection.last_verification):
            if time.monotonic() > deadline:
                raise TimeoutError(f"the store has no checked backup after {TIMEOUT_S:g} s")
            time.sleep(_POLL_S)
        return db.index(), revisions


async def _record(data: Path, repo: Path, rows: int, visits: int) -> tuple[tuple[int, int], float]:
    """Return the indexes around the mistake, and the peak memory of the node with its helpers."""
    async with AsyncExitStack() as opened:
        stores = (
            neumann.open(data, protect=repo, backup_every=0, timeout_s=TIMEOUT_S) for _ in range(shop.CLIENTS)
        )
        clients = [await opened.enter_async_context(store) for store in stores]
        with usage.watching(lock_holder(Paths(str(data)).lock)) as node:
            await shop.serve(clients, rows, range(visits))
        db = clients[0]
        await shop.wait_for_expiry(db, visits)
        since = await db.index()
        for number in range(MISTAKES):
            await db.update(shop.ORDERS, shop.key(number), lambda old: shop.advanced(old) | {"total": 0})
        until = await db.index()
        await db.snapshot()
    return (since, until), node.peak_mib


def _disk_bytes(directory: Path) -> int:
    """Hard links count once."""
    return sum({stat.st_ino: stat.st_size for stat in map(Path.lstat, directory.rglob("*"))}.values())
