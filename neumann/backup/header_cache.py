"""A cache of what the headers of sealed segments say, so that commands read only the newer segments.

A sealed segment never changes, so an entry counts as long as the file has the same size. `expire` writes the
record after each backup. If it is missing or corrupt, commands are slower and have the same result. A restore
reads the segments that it replays from their files, and a full verification reads all.

A month of log has 43,200 segments, so the record is packed: msgpack, then base64.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable
from typing import Any

import msgpack

from neumann.archive.catalog import Catalog, KnownSegment
from neumann.backup.repository import LOG, Backup, RepositoryFiles
from neumann.format import names
from neumann.format.ids import LogPoint, Timeline
from neumann.format.segment import SegmentHeader
from neumann.wal.segment_file import End, RestorePoint, Seal, SegmentScan

_NAME = "headers"
_PACKED_BYTES_MAX = 23 * 1024 * 1024
"""A record may have 32 MiB, with base64. That is enough for the newest 200,000 segments."""


def known_segments(repository: RepositoryFiles) -> list[KnownSegment]:
    """The content of the cache."""
    rows = msgpack.Unpacker(use_list=False)
    rows.feed(base64.b64decode(repository.read_cache(LOG, _NAME).get("segments", "")))
    return list(map(_known, rows))


def open_log(repository: RepositoryFiles) -> Catalog:
    """The log of the repository, with what the cache knows about it."""
    return Catalog(repository.files, f"{repository.location}/{names.WAL}", known=known_segments(repository))


def with_histories(catalog: Catalog, backups: Iterable[Backup]) -> Catalog:
    """Add the timelines that these backups name to the catalog, and return it."""
    for backup in backups:
        if backup.manifest is not None:
            catalog.add_history(backup.manifest.history)
    return catalog


def remember_log(repository: RepositoryFiles, catalog: Catalog | None = None) -> None:
    """Read the headers that are not known yet, and write all of them down."""
    catalog, packed = catalog or open_log(repository), bytearray()
    for segment in reversed(catalog.files):
        scan = catalog.scan(segment, bodies=False)
        if scan.seal is not None and not catalog.is_partial(segment):
            size = catalog.listed_bytes(segment.timeline, segment.first_index)
            packed += msgpack.packb(_row(size, scan, scan.seal))
        if len(packed) > _PACKED_BYTES_MAX:
            break
    repository.write_record(LOG, _NAME, {"segments": base64.b64encode(packed).decode()})


def _row(size: int, scan: SegmentScan, seal: Seal) -> tuple[Any, ...]:
    return size, scan.header, scan.last, scan.first_time_ns, scan.entries, scan.points, scan.ended_ns, seal


def _known(row: tuple[Any, ...]) -> KnownSegment:
    size, (cluster_id, timeline, *begin), last, first_ns, entries, points, ended_ns, sealed = row
    header, seal = SegmentHeader(cluster_id, Timeline(*timeline), *begin), Seal(*sealed)
    named = tuple(RestorePoint(*point) for point in points)
    return KnownSegment(
        size,
        SegmentScan(
            header, LogPoint(*last), first_ns, seal.time_ns, entries, End.SEALED, "", named, ended_ns, seal
        ),
    )
