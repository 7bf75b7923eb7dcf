"""Gives a stopped, protected node the log of weeks with one write a minute, in seconds."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from neumann.env.disk import RealDisk
from neumann.format import command, frame, names, node_files, segment, special
from neumann.format.ids import LogPoint
from neumann.storage.wal import TwoSlotFile
from neumann.storage.wal.segment_file import headers_of, intact_frames

TABLE = "t"


def add_segments(data_dir: Path, repository: Path, count: int) -> None:
    """Append sealed segments with one put each to the log of a sole member, and archive them."""
    wal, archive = Path(names.Paths(str(data_dir)).wal), repository / names.WAL
    paths = sorted(wal.glob(f"*{names.SEGMENT}"))
    *_, last = (header for path in paths for header in headers_of(_content(path), path.name))
    content = _content(paths[-1])
    header = segment.decode_header(content, paths[-1].name)

    def append(kind: frame.Kind, body: bytes) -> LogPoint:
        nonlocal last, content
        last, data = frame.encode(kind, last.last_index + 1, last.term, last.time_ns + 1, last.chain, [body])
        content += data
        return last.end

    for number in range(count):
        append(frame.Kind.DATA, command.encode_put(TABLE, "row", command.pack_value(number)))
        end = append(*special.encode(special.Marker(seal=True)))
        for directory in (wal, archive):
            (directory / names.segment_name(header.timeline, header.first_index)).write_bytes(content)
        header = segment.SegmentHeader(header.cluster_id, header.timeline, end.index + 1, end.term, end.chain)
        content = segment.encode_header(header)
        append(*special.encode(special.Archived(end.index)))
    (wal / names.segment_name(header.timeline, header.first_index)).write_bytes(content)
    for part in archive.glob(f"*{names.PART}"):
        part.unlink()
    _mark_synced(data_dir, header.first_index, len(content), last.end)


def _mark_synced(data_dir: Path, segment_first: int, offset: int, end: LogPoint) -> None:
    """Otherwise the next start would sync each of the segments."""
    path = names.Paths(str(data_dir)).sync_mark
    with closing(TwoSlotFile(RealDisk(), path, node_files.encode_mark_slot, node_files.decode_mark)) as file:
        _, mark = file.read()
        file.write(
            mark._replace(segment_first=segment_first, offset=offset, index=end.index, chain=end.chain)
        )


def _content(path: Path) -> bytes:
    """A segment without its reserved space."""
    data = path.read_bytes()
    return data[: intact_frames(data, path.name).bytes]
