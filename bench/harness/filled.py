"""A store with many rows, made quickly, but with the tables that flushes and compactions would leave.

Rows come in random order, FLUSH_ROWS at a time, and the product's own writer makes each run a table. The
product's own rules choose and install compactions, and its own job runs them. Only the log, and the markers
in it, are left out. So point reads meet as many overlapping tables as in a store that was written row by row.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from neumann.env.clock import RealEntropy
from neumann.env.disk import RealDisk
from neumann.format import command
from neumann.format.ids import ID_BYTES, LogPoint
from neumann.format.manifest import Manifest, TableRef
from neumann.format.names import Paths
from neumann.format.table import Version
from neumann.storage.store import helper_jobs
from neumann.storage.store.compaction import choose, drops_tombstones, install
from neumann.storage.store.manifests import write_manifest
from neumann.storage.store.memtable import sorted_runs
from neumann.storage.store.table_writer import write_runs

if TYPE_CHECKING:  # Earlier releases lack this module.
    from neumann.format.helper_messages import MergeRequest

TABLE = "rows"
FLUSH_ROWS = 10_000
BLOCK_BYTES = 32 * 1024
SEGMENT_BYTES = 64 * 1024 * 1024
VALUE_BYTES = 100


def key(number: int) -> str:
    """A row's key: ten characters."""
    return f"k{number:09d}"


def value(rng: random.Random, value_bytes: int = VALUE_BYTES) -> bytes:
    """A packed text of random hexadecimal digits; `value_bytes` includes its two-byte header. No block codec
    can make it much smaller than half."""
    return command.pack_value(rng.randbytes(value_bytes // 2 - 1).hex())


def shuffled(rows: int, seed: int = 1) -> list[int]:
    """The numbers of the rows, in the order in which they are written."""
    numbers = list(range(rows))
    random.Random(seed).shuffle(numbers)
    return numbers


def fill_store(directory: Path, rows: int, base: Manifest, seed: int = 1) -> Manifest:
    """Write the tables for that many rows, and return the manifest that names them, at index `rows`."""
    disk = RealDisk()
    disk.make_dirs(str(directory))
    manifest, revision = base, 0
    for numbers in _runs(shuffled(rows, seed)):
        rng = random.Random(f"{seed} {revision}")
        fresh: dict[str, Version] = {}
        for number in numbers:
            revision += 1
            fresh[command.row_key(TABLE, key(number))] = value(rng), revision, revision
        flushed = write_runs(disk, str(directory), sorted_runs(fresh), base.block_bytes)
        assert flushed is not None
        manifest = manifest._replace(
            point=LogPoint(revision, 1, revision), time_ns=revision, tables=(flushed, *manifest.tables)
        )
        manifest = _compacted(disk, directory, manifest)
    write_manifest(disk, str(directory), manifest)
    return manifest


def fill_member(data: Path, rows: int, node_id: str, address: str, seed: int = 1) -> None:
    """Make the data directory of a node that is the only voter of a cluster with that many rows."""
    # random_puts.py imports this file on earlier releases, which may have these functions elsewhere.
    from neumann.backup.data_directory.adopt import empty_base, write_member

    entropy, disk, paths = RealEntropy(), RealDisk(), Paths(str(data))
    cluster_id, storage_id = entropy.token(ID_BYTES), entropy.token(ID_BYTES)
    base = empty_base(node_id, address, storage_id, 1, cluster_id, 1, BLOCK_BYTES)
    manifest = fill_store(Path(paths.store), rows, base, seed)
    write_member(disk, paths, manifest, node_id, storage_id, SEGMENT_BYTES, 1)


def _compacted(disk: RealDisk, directory: Path, manifest: Manifest) -> Manifest:
    while (compaction := choose(manifest)) is not None:
        manifest = manifest._replace(compaction=compaction)
        params: MergeRequest = {
            "directory": str(directory),
            "block_bytes": manifest.block_bytes,
            "inputs": [digest.hex() for digest in compaction.inputs],
            "drop_tombstones": drops_tombstones(manifest),
        }
        fields = helper_jobs.merge(disk, params)["table"]
        merged = TableRef(*fields) if fields else None
        for digest in compaction.inputs:
            (directory / f"{digest.hex()}.table").unlink()
        manifest = manifest._replace(tables=install(manifest.tables, compaction, merged), compaction=None)
    return manifest


def _runs(numbers: Sequence[int]) -> Iterator[Sequence[int]]:
    for start in range(0, len(numbers), FLUSH_ROWS):
        yield numbers[start : start + FLUSH_ROWS]
