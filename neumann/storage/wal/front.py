"""The segments before a log's base, which it left out at start because they were corrupt.

Once they are repaired (replica/files/repair.py), the log can hold them again. An I/O thread reads them; the
event loop passes them to Log.take_front.
"""

from __future__ import annotations

from neumann.env.files import read_file
from neumann.env.interfaces import Disk
from neumann.errors import Corrupt, FormatTooNew
from neumann.format import segment as segment_format
from neumann.format.ids import LogPoint
from neumann.format.segment import SEGMENT_HEADER_BYTES
from neumann.storage.wal.discover import LogFiles, list_segments
from neumann.storage.wal.scan import scan
from neumann.storage.wal.segment import Segment

_NO_BODIES = (1 << 64) - 1


def read_front(files: LogFiles, first: Segment) -> list[Segment]:
    """The segments that lead to `first`, the oldest in the log, in order. If the log knows only a part of
    `first`, the whole of it comes last. Empty if no segment leads there."""
    listed, _ = list_segments(files)
    front: list[Segment] = []
    known = first
    for entry in reversed([p for p in listed if p.first_index <= first.first_index]):
        is_first = entry.first_index == first.first_index
        if is_first and (first.is_intact or not first.closed):
            if first.is_intact:
                continue
            break
        segment = _read(files.disk, entry.path)
        wanted = first.point(len(first.lasts)) if is_first else known.previous
        if segment is None or not segment.closed or segment.point(len(segment.lasts)) != wanted:
            break
        front.insert(0, segment)
        known = segment
    return front


def end_before(files: LogFiles, first: Segment, first_index: int) -> LogPoint | None:
    """The end of the segment that begins at `first_index`, before the oldest in the log. If the log does not
    know it, the header of the next segment does. None if that can't be read."""
    listed, _ = list_segments(files)
    following = next((entry for entry in listed if entry.first_index > first_index), None)
    if following is None or (following.first_index == first.first_index and first.is_intact):
        return first.previous if first.is_intact else None
    try:
        file = files.disk.open(following.path)
    except FileNotFoundError:
        return None
    try:
        header = segment_format.decode_header(file.pread(SEGMENT_HEADER_BYTES, 0), following.path)
    except (Corrupt, FormatTooNew):
        return None
    finally:
        file.close()
    return header.previous if header.first_index == following.first_index else None


def _read(disk: Disk, path: str) -> Segment | None:
    try:
        data = read_file(disk, path)
        header = segment_format.decode_header(data, path)
    except (FileNotFoundError, Corrupt):
        return None
    return scan(data, Segment(path, header.previous), 0, _NO_BODIES).segment
