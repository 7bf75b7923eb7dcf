"""Reads every byte of a snapshot, and reports what it holds or where it is corrupt."""

from __future__ import annotations

from typing import NamedTuple

from neumann.env.interfaces import Files
from neumann.format.manifest import Manifest, layout_digest
from neumann.storage.snapshot.publish import open_published, table_path
from neumann.storage.store.cache import BlockCache
from neumann.storage.store.table_reader import Table
from neumann.storage.store.view import View


class Summary(NamedTuple):
    """A snapshot in which every byte was read and is good. `rows` counts tombstones too."""

    id: str
    index: int  # type: ignore[assignment]  # shadows tuple.index, which is unused here
    term: int
    time_ns: int
    tables: int
    rows: int
    layout_digest: bytes
    bytes: int


def verify_snapshot(disk: Files, directory: str) -> Summary:
    """Read all of a snapshot. NotFound if there is none; Corrupt names the file and the offset."""
    manifest = open_published(disk, directory)
    return verify_tables(disk, directory, manifest)


def verify_tables(disk: Files, directory: str, manifest: Manifest) -> Summary:
    """Read every table of a manifest, wherever the manifest itself is."""
    size = 0
    for ref in manifest.tables:
        table = Table(disk, table_path(disk, directory, ref.digest), ref)
        table.verify()
        size += table.file_bytes
    return summarize(manifest, size)


def summarize(manifest: Manifest, size: int) -> Summary:
    """The summary of a snapshot that was verified."""
    return Summary(
        manifest.snapshot_id,
        manifest.point.index,
        manifest.point.term,
        manifest.time_ns,
        len(manifest.tables),
        sum(ref.rows for ref in manifest.tables),
        layout_digest(manifest),
        size,
    )


def open_view(disk: Files, directory: str, manifest: Manifest, cache: BlockCache | None = None) -> View:
    """The rows of a snapshot, read directly from its tables."""
    tables = [Table(disk, table_path(disk, directory, ref.digest), ref, cache) for ref in manifest.tables]
    return View({}, (), tables)
