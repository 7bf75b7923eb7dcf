"""The repositories of the shop. Four have the same backup, and logs of different lengths after it.

no-log     no log
recorded   the recorded writes of real clients
limited    the longest log with a `backup_log_bytes` of 32 MiB
longest    the longest log with default settings
grown      a later backup, with the table files that a node has after the longest log
"""

from __future__ import annotations

import asyncio
import itertools
import json
import shutil
import time
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, NamedTuple

import neumann
import neumann.sync
from bench.harness import usage
from bench.harness.grown_store import TIMEOUT_S, copy_repository, open_store
from bench.harness.long_log import LongLog
from bench.harness.measured import progress
from bench.harness.shop_tables import TableFiles
from neumann.config import BackupConfig
from neumann.env.lock import lock_holder
from neumann.format.names import Paths
from neumann.node.protection.log_limits import Replay
from tests.support import shop

NO_LOG, RECORDED, LIMITED, LONGEST, GROWN = "no-log", "recorded", "limited", "longest", "grown"
MISTAKES = 5
_CHECKED_ROWS = 500
_POLL_S = 0.5
_LIMITED_BYTES = 32 * 2**20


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
    tables: list[dict[str, int]]
    """The size of each table file: in the first backup, and after each repetition of the recorded log."""


def prepare(root: Path, rows: int, visits: int, backup_log_bytes: int) -> Shop:
    """Create the repositories in `root`, unless an earlier run has completed them."""
    description = root / "shop.json"
    if not description.exists():
        shutil.rmtree(root, ignore_errors=True)
        description.write_text(json.dumps(_create(root, rows, visits, backup_log_bytes)))
    start, sizes, logs, tables = json.loads(description.read_text())
    return Shop(root, start, sizes, {name: Log(*log) for name, log in logs.items()}, tables)


def _create(root: Path, rows: int, visits: int, backup_log_bytes: int) -> tuple[Any, ...]:
    data, repo = root / "data", root / GROWN
    repo.mkdir(parents=True)
    progress(f"busy_store: loading {rows:,} orders, and taking a backup")
    start, loaded = _load(data, repo, rows)
    copy_repository(repo, root / NO_LOG)
    tables = [{file.name: file.stat().st_size for file in repo.glob("snapshots/*/*.table")}]

    progress(f"busy_store: recording {visits * shop.WRITES_PER_VISIT:,} writes")
    (since, until), node_mib = asyncio.run(_record(data, repo, rows, visits))
    copy_repository(repo, root / RECORDED)
    copy_repository(repo, root / LONGEST)
    log = LongLog(root / LONGEST, start, loaded, visits)

    def described(count: int) -> Log:
        checked = itertools.islice(log.last_written().items(), _CHECKED_ROWS)
        return Log(
            count * visits * shop.WRITES_PER_VISIT,
            count * log.recorded_bytes,
            (since + log.offset, until + log.offset),
            {shop.key(number): revision for number, revision in checked},
        )

    logs = {NO_LOG: Log(0, 0, (start, start), {shop.key(0): loaded[0]}), RECORDED: described(1)}
    sizes = {
        "node_peak_mib": node_mib,
        "data_directory_mb": _disk_bytes(data) / 1e6,
        "backup_mb": sum(tables[0].values()) / 1e6,
        "log_bytes_per_write": log.recorded_bytes / logs[RECORDED].writes,
    }
    # A smaller `backup_log_bytes` stands for a scale model of the defaults, so it lowers all other limits.
    scale = BackupConfig().backup_log_bytes // backup_log_bytes
    with open_store(data, repo, backup_every=0) as db:
        files = TableFiles(db, data, scale)
        for count in itertools.count(1):
            tables.append(files.sizes())
            log_bytes, table_bytes = count * log.recorded_bytes, sum(tables[-1].values())
            progress(f"busy_store: {log_bytes / 1e6:,.0f} MB of log, {table_bytes / 1e6:,.0f} MB of tables")
            replay = Replay(count * log.recorded_entries * scale, log_bytes, table_bytes)
            if LIMITED not in logs and _is_backup_due(replay, _LIMITED_BYTES // scale):
                copy_repository(root / LONGEST, root / LIMITED)
                logs[LIMITED] = described(count)
            if _is_backup_due(replay, backup_log_bytes):
                logs[LONGEST] = described(count)
                break
            files.write(log.repeat())
        db.backup(repo)
    shutil.rmtree(data)
    return start, sizes, logs, tables


def _is_backup_due(replay: Replay, backup_log_bytes: int) -> bool:
    return replay.is_too_long(backup_log_bytes) or replay.outweighs_store(backup_log_bytes)


def _load(data: Path, repo: Path, rows: int) -> tuple[int, list[int]]:
    """Return the index after the first backup, and the revision of each order."""
    revisions: list[int] = []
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
