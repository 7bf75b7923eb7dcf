"""Chooses between two sources of the newest log: the archive's parts, and the log of a stopped node.

The node's log is the *tail*, which `--include-tail` adds to a restore. Where the two overlap, the catalog
uses the one that reaches further. Parts hold only committed entries, while the tail may not. So if a segment
of the tail contradicts a part, the tail is used only up to the segment before it.
"""

from __future__ import annotations

from neumann.backup.archive.parts import part_key
from neumann.backup.archive.reader import LogReader, SegmentFile
from neumann.errors import (
    Corrupt,
    FormatTooNew,
)
from neumann.format.segment import SEGMENT_HEADER_BYTES
from neumann.storage.wal.segment_file import (
    End,
    headers_of,
    scan_part,
)


def reconcile(
    reader: LogReader, segments: list[SegmentFile], parts: list[str]
) -> tuple[list[str], dict[SegmentFile, str]]:
    """Compare the tail's `segments` of one timeline, oldest first, with the paths in `parts`.

    Returns the parts that are still needed, and the segments that must not be used, each with the reason.
    """
    unused: dict[SegmentFile, str] = {}
    for number, segment in enumerate(segments):
        covered = _covered_parts(reader, segment, parts)
        if covered is None:
            unused |= dict.fromkeys(segments[number:], "the archive has other, committed entries there")
            break

        parts = [part for part in parts if part not in covered]
        if (segment.timeline, segment.first_index) in map(part_key, parts):
            # A part begins at the same index and is still needed, so it replaces the segment.
            scan = reader.scan(segment, bodies=True)
            unused[segment] = scan.corruption if scan.end is End.BROKEN else "the archive reaches further"
    return parts, unused


def _covered_parts(reader: LogReader, segment: SegmentFile, parts: list[str]) -> set[str] | None:
    """Return the parts whose entries are all in this segment of the tail, or None if it contradicts one."""
    own, covered = reader.scan(segment, bodies=True), set[str]()
    frames = [one for one in reader.headers(segment) if one.last_index <= own.last.index]
    points = {segment.previous, *(one.end for one in frames)}
    for part in parts:
        timeline, first = part_key(part)
        if timeline != segment.timeline or not segment.first_index <= first <= own.last.index + 1:
            continue
        if own.end is End.SEALED and first > own.last.index:
            continue
        data = reader.parts.data[part]
        try:
            scan = scan_part(data, part)
        except (Corrupt, FormatTooNew):
            scan = None
        if scan is not None and scan.last not in points:
            if own.last not in {scan.header.previous, *(one.end for one in headers_of(data, part))}:
                return None
        elif own.end is End.SEALED or (scan is not None and scan.end is not End.BROKEN):
            covered.add(part)
        elif part not in reader.parts.unreadable:  # only its size tells how far a corrupt part reaches
            size = sum(one.frame_bytes for one in frames if one.first_index >= first)
            if SEGMENT_HEADER_BYTES + size >= len(data) or not any(data):
                covered.add(part)
    return covered
