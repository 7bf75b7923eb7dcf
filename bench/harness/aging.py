"""`python -m bench.harness.aging STORE DIRECTORY RECORDS KEYS`: ages one store, and prints its costs as JSON.

STORE is `neumann` or `rocksdb`, and KEYS is `uniform` or `zipfian`. A store's age is the number of updates
for each record. Sizes are divided by those of the fresh load, scaled to the records that remain.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import statistics
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from pathlib import Path

import msgpack

import neumann
from bench.harness.measured import progress
from bench.harness.peers import Rocks
from bench.harness.usage import written_bytes
from bench.harness.ycsb_workloads import BATCH_ROWS, RECORD_BYTES, TABLE, Batch, Generator, key_of
from neumann.embedded.in_process import EmbeddedStore

AGES = 15
_KEPT_EVERY = 10
_IDLE_S, _IDLE_AFTER_DELETES_S = 0.3, 3.0
"""How long a store must have no flush and no merge in progress before it is measured."""
_TIMEOUT_S = 600
_CACHE_BYTES = 64 * 2**20

Sizes = dict[str, float]


class _Neumann:
    """An in-process store with default settings, which is backed up at every age."""

    def __init__(self, db: EmbeddedStore, root: Path) -> None:
        assert db.node.replica is not None
        self._db, self._replica = db, db.node.replica
        self._data, self._repository = root / "data", root / "repository"
        self._repository.mkdir()
        self._backed_up_bytes = 0
        self.can_compact = hasattr(db, "compact")  # 0.7.0 cannot.

    async def put_all(self, rows: Batch) -> None:
        await self._db.batch([neumann.Put(TABLE, key, value) for key, value in rows])

    async def delete_all(self, keys: list[str]) -> None:
        await self._db.batch([neumann.Delete(TABLE, key) for key in keys])

    async def compact(self) -> None:
        await self._db.compact()

    def table_bytes(self) -> int:
        return self._replica.store.disk_bytes

    def written_bytes(self) -> int:
        return written_bytes() - self._backed_up_bytes

    async def sizes(self, idle_s: float) -> Sizes:
        await self._db.snapshot()
        await _wait_until_idle(lambda: self._replica.snapshots.checkpointer.is_busy, idle_s)
        files, snapshots = list(self._data.rglob("*")), self._data / "raft/snapshots"
        sizes: Sizes = {
            "tables": self.table_bytes(),
            "directory": _disk_usage(files),
            # The snapshots that this benchmark requests outlive the run, and pin their table files.
            "unpinned": _disk_usage(file for file in files if not file.is_relative_to(snapshots)),
        }
        backup = await self._db.backup(self._repository)
        self._backed_up_bytes += backup.moved_bytes
        return sizes | {"backup": backup.bytes}


class _Rocks:
    """A backup of RocksDB consists of its table files, so it has no figure of its own."""

    can_compact = True

    def __init__(self, db: Rocks, root: Path) -> None:
        self._db, self._root = db, root
        self.table_bytes = db.table_bytes
        self.written_bytes = written_bytes

    async def put_all(self, rows: Batch) -> None:
        self._db.put_all((key.encode(), msgpack.packb(value)) for key, value in rows)
        self._db.sync_log()

    async def delete_all(self, keys: list[str]) -> None:
        self._db.delete_all(key.encode() for key in keys)

    async def compact(self) -> None:
        self._db.merge()

    async def sizes(self, idle_s: float) -> Sizes:
        self._db.flush()
        await _wait_until_idle(self._db.is_merging, idle_s)
        return {"tables": self.table_bytes(), "directory": _disk_usage(self._root.iterdir())}


async def _age(store: _Neumann | _Rocks, records: int, keys: str) -> dict[str, float]:
    generator = Generator(records)
    for batch in generator.batches(generator.new, generator.blob):
        await store.put_all(batch)
    fresh = await store.sizes(_IDLE_S)

    written_before = store.written_bytes()
    ages, while_writing = [], []
    for _ in range(AGES):
        for batch in generator.batches(getattr(generator, keys), generator.blob):
            await store.put_all(batch)
            while_writing.append(store.table_bytes() / fresh["tables"])
        ages.append({name: size / fresh[name] for name, size in (await store.sizes(_IDLE_S)).items()})
    progress(f"  {keys} keys, table files by age: " + " ".join(f"{age['tables']:.2f}" for age in ages))
    figures = {
        "fresh_tables_mb": fresh["tables"] / 1e6,
        "written_per_byte": (store.written_bytes() - written_before) / (AGES * records * RECORD_BYTES),
        # Merges can fall into step with the ages, which would then always show the same phase.
        "tables_writing_mean": statistics.mean(while_writing),
        "tables_writing_worst": max(while_writing),
    }
    for name in fresh:
        figures[f"{name}_mean"] = statistics.mean(age[name] for age in ages)
        figures[f"{name}_worst"] = max(age[name] for age in ages)

    deleted = [key_of(number) for number in range(records) if number % _KEPT_EVERY]
    for start in range(0, len(deleted), BATCH_ROWS):
        await store.delete_all(deleted[start : start + BATCH_ROWS])
    for name, size in (await store.sizes(_IDLE_AFTER_DELETES_S)).items():
        figures[f"{name}_deleted"] = size / (fresh[name] / _KEPT_EVERY)
    if store.can_compact:
        await store.compact()
        for name, size in (await store.sizes(_IDLE_S)).items():
            figures[f"{name}_compacted"] = size / (fresh[name] / _KEPT_EVERY)
    return figures


async def _wait_until_idle(is_busy: Callable[[], bool], idle_s: float) -> None:
    busy_at_s = time.monotonic()
    async with asyncio.timeout(_TIMEOUT_S):
        while time.monotonic() - busy_at_s < idle_s:
            await asyncio.sleep(0.01)
            if is_busy():
                busy_at_s = time.monotonic()


def _disk_usage(paths: Iterable[Path]) -> int:
    """Hard links count once."""
    blocks = {}
    for path in paths:
        with suppress(FileNotFoundError):  # The store has just deleted it.
            stat = path.lstat()
            blocks[stat.st_ino] = stat.st_blocks
    return sum(blocks.values()) * 512


async def main() -> None:
    kind, root, records, keys = sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]), sys.argv[4]
    root.mkdir()
    if kind == "neumann":
        async with EmbeddedStore(str(root / "data"), timeout_s=_TIMEOUT_S) as db:
            figures = await _age(_Neumann(db, root), records, keys)
    else:
        with closing(Rocks(root, _CACHE_BYTES)) as rocks:
            figures = await _age(_Rocks(rocks, root), records, keys)
    shutil.rmtree(root)
    print(json.dumps(figures))


if __name__ == "__main__":
    asyncio.run(main())
