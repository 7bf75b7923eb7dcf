"""`wal-search`: finds the archived entries that wrote to a row, without replaying the log.

Every entry in the archive was committed. But only a replay can tell whether the condition of a write held, so
such an entry is marked as conditional. Log that cannot be read is reported, so an incomplete search never
looks complete.
"""

from collections.abc import Iterator
from typing import NamedTuple

from neumann.backup.archive.catalog import Catalog, gap
from neumann.backup.archive.compressed import compressed_error
from neumann.backup.archive.log_keys import NO_END
from neumann.backup.archive.reader import SegmentFile
from neumann.errors import ColdObject, Corrupt, NeumannError
from neumann.format.command import (
    CHECK,
    DELETE,
    EXPIRY_TABLE,
    PUT,
    Command,
    Operation,
    decode_body,
    is_expiry,
    operations_of,
)
from neumann.format.frame import Frame, FrameHeader, Kind, walk
from neumann.format.ids import LogPoint, Timeline
from neumann.format.segment import SEGMENT_HEADER_BYTES

OPERATIONS = {"put": PUT, "delete": DELETE}
_OPERATION_NAMES = {number: name for name, number in OPERATIONS.items()}


class EntryQuery(NamedTuple):
    """What to look for. None, or 0 for a time, matches everything. Both times are inclusive."""

    table: str | None = None
    key: str | None = None
    op: str | None = None
    from_ns: int = 0
    to_ns: int = 0


class Entry(NamedTuple):
    """A log entry that matches a query. `op`, `table` and `key` are those of its first matching row.

    Attributes:
        matches: The number of its rows that match.
        rows: The number of its rows, without the check of the expiry that an `update` adds.
        conditional: Whether it has a condition, and so may have changed nothing.
    """

    timeline: Timeline
    index: int  # type: ignore[assignment]  # shadows tuple.index
    time_ns: int
    op: str
    table: str
    key: str
    matches: int
    rows: int
    conditional: bool


def search(catalog: Catalog, query: EntryQuery, problems: list[NeumannError]) -> Iterator[Entry]:
    """Yield the matching entries, oldest first in each timeline. Add unreadable log to `problems`."""
    assert query.op is None or query.op in OPERATIONS
    if (error := compressed_error(catalog.directory, catalog.names)) is not None:
        problems.append(error)

    for timeline in catalog.timelines:
        yield from _in_timeline(catalog, timeline, query, problems)
    _add_unusable_files(catalog, problems)


def _add_unusable_files(catalog: Catalog, problems: list[NeumannError]) -> None:
    """Add the errors of the files that the catalog has skipped so far, each only once."""
    problems.extend([file.error for file in catalog.problems if file.error not in problems])


def _in_timeline(
    catalog: Catalog, timeline: Timeline, query: EntryQuery, problems: list[NeumannError]
) -> Iterator[Entry]:
    """Yield the matches in one timeline, and add its gaps, corrupt files and cold files to `problems`."""
    first = catalog.index_at(timeline, query.from_ns)
    end = catalog.index_after(timeline, query.to_ns) if query.to_ns else NO_END
    try:
        catalog.require_warm(catalog.keys(timeline, first, end - 1))
    except ColdObject as error:
        problems.append(error)

    previous_end: LogPoint | None = None
    for segment in catalog.walk(timeline, first, end - 1, bodies=True):
        _add_unusable_files(catalog, problems)
        if 0 < query.to_ns < segment.first_time_ns:
            return

        scan = catalog.scan(segment, bodies=True)

        # Log in cold storage was reported above, and is not a gap.
        if (
            previous_end is not None
            and previous_end != segment.previous
            and (timeline, previous_end.index + 1) not in catalog.cold()
        ):
            problems.append(gap(timeline, previous_end.index + 1, segment.first_index - 1))
        if catalog.reader.is_corrupt(segment, scan):
            problems.append(Corrupt(scan.corruption))
        previous_end = scan.last
        yield from _in_segment(catalog, segment, scan.last.index, query)


def _in_segment(
    catalog: Catalog, segment: SegmentFile, last_index: int, query: EntryQuery
) -> Iterator[Entry]:
    """Yield the matches in a segment, which is intact up to `last_index`."""
    needles = [text.encode() for text in (query.table, query.key) if text is not None]
    for frame in _frames(catalog, segment):
        header = frame.header
        if header.last_index > last_index or 0 < query.to_ns < header.time_ns:
            return
        if header.kind is Kind.DATA and header.time_ns >= query.from_ns:
            body = frame.body

            # Decode only a frame whose bytes contain the table and the key.
            if all(needle in body for needle in needles):
                yield from _in_frame(segment.timeline, header, decode_body(body) or (), query)


def client_writes(catalog: Catalog, segment: SegmentFile) -> Iterator[FrameHeader]:
    """Yield the headers of the frames that have a client's command, newest first.

    Frames that only delete expired rows are omitted, because any timeline repeats those deletions itself.
    """
    for frame in reversed(list(_frames(catalog, segment))):
        if frame.header.kind is Kind.DATA:
            commands = decode_body(frame.body)
            if not commands or not all(map(is_expiry, commands)):
                yield frame.header


def _frames(catalog: Catalog, segment: SegmentFile) -> Iterator[Frame]:
    return walk(catalog.reader.read(segment), SEGMENT_HEADER_BYTES, catalog.reader.headers(segment))


def _in_frame(
    timeline: Timeline, header: FrameHeader, commands: list[Command] | tuple[Command, ...], query: EntryQuery
) -> Iterator[Entry]:
    for index, command in enumerate(commands, header.first_index):
        try:
            rows = operations_of(command)
            matching = [row for row in rows if _matches(row, query)]
        except ValueError, TypeError, IndexError:
            continue  # an entry that cannot be decoded is a no-op on every node

        if matching:
            op, table, key, *_ = matching[0]
            conditional = any(condition is not None for _, _, _, condition, *_ in rows)
            yield Entry(
                timeline,
                index,
                header.time_ns,
                _OPERATION_NAMES[op],
                table,
                key,
                matches=len(matching),
                rows=sum(row[:2] != (CHECK, EXPIRY_TABLE) for row in rows),
                conditional=conditional,
            )


def _matches(row: Operation, query: EntryQuery) -> bool:
    op, table, key, _condition, *_ = row
    return (
        op in _OPERATION_NAMES
        and query.table in (None, table)
        and query.key in (None, key)
        and (query.op is None or OPERATIONS[query.op] == op)
    )
