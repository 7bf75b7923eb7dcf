"""Checks all log files of an archive for gaps, corruption and files of other clusters.

The check walks the segments of each timeline in order, and joins those that continue each other into ranges.
So it finds gaps from the files themselves, never from a record of what was archived.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from neumann.backup.archive.catalog import Catalog, gap
from neumann.backup.archive.log_keys import NO_END
from neumann.backup.archive.reader import SegmentFile
from neumann.backup.archive.repairable import mark_repairable
from neumann.errors import (
    ArchiveGap,
    BeyondArchive,
    Corrupt,
    FormatTooNew,
    NeumannError,
    NotFound,
    WrongHistory,
)
from neumann.format import names
from neumann.format.ids import LogPoint, Timeline
from neumann.progress import Progress


class LogRange(NamedTuple):
    """Consecutive segments of one timeline, without a gap."""

    timeline: Timeline
    first_index: int
    last_index: int
    first_time_ns: int
    last_time_ns: int
    files: int
    bytes: int
    entries: int


class LogCheck(NamedTuple):
    """The result of `check_log`.

    Attributes:
        ranges: The log that the archive has, ordered by timeline and index.
        problems: An error for each gap, corrupt file and file of another cluster.
        files_read: The number of files that were read to the last byte.
    """

    ranges: list[LogRange]
    problems: list[NeumannError]
    files_read: int


def check_log(
    catalog: Catalog, *, bodies: bool, since_ns: int = 0, progress: Progress | None = None
) -> LogCheck:
    """Check the frame headers of the whole archive.

    With `bodies`, also check every byte of the segments that end after `since_ns`. `progress` counts bytes.
    """
    ranges: list[LogRange] = []
    problems: list[NeumannError] = []
    last: LogPoint | None = None
    files_read = 0

    catalog.read_histories()
    for segment, is_read in _to_check(catalog, bodies, since_ns, progress):
        files_read += is_read
        read = catalog.scan(segment, bodies=is_read)
        if catalog.reader.is_corrupt(segment, read):
            detail = {"path": segment.path, "first_index": read.last.index + 1}
            problems.append(Corrupt(read.corruption, detail=detail))

        times = read.first_time_ns, read.last_time_ns
        run = LogRange(
            segment.timeline, segment.first_index, read.last.index, *times, 1, segment.bytes, read.entries
        )
        before = ranges[-1] if ranges and ranges[-1].timeline == segment.timeline else None
        # During a change of leader, the old one may write a few frames that the new one's part repeats.
        overlaps = (
            last is not None and segment.path.endswith(names.PART) and segment.first_index <= last.index
        )
        if before is not None and (last == segment.previous or overlaps):
            ranges[-1] = _join(before, run)
        else:
            if before is not None and (segment.timeline, before.last_index + 1) not in catalog.cold():
                problems.append(gap(segment.timeline, before.last_index + 1, segment.first_index - 1))
            ranges.append(run)
        last = read.last

    for problem in catalog.problems:
        problem.error.detail["path"] = problem.path
    unusable = [problem.error for problem in catalog.problems]
    return LogCheck(ranges, [*unusable, *_foreign_files(catalog), *problems], files_read)


def _to_check(
    catalog: Catalog, bodies: bool, since_ns: int, progress: Progress | None
) -> Iterator[tuple[SegmentFile, bool]]:
    """Yield every usable segment with whether to read all its bytes, and report the progress."""
    done = total = 0
    if progress is not None:
        total = sum(
            catalog.listed_bytes(t, index) for t in catalog.timelines for index in catalog.first_indexes(t)
        )
    for timeline in catalog.timelines:
        first = catalog.index_at(timeline, since_ns) if bodies else NO_END
        for is_read, bounds in ((False, (0, first - 1)), (True, (first, NO_END))):
            for segment in catalog.walk(timeline, *bounds, bodies=is_read) if bodies or not is_read else ():
                yield segment, is_read
                if progress is not None:
                    done += catalog.listed_bytes(timeline, segment.first_index)
                    progress(done, total)


def exit_code_of(problems: Sequence[NeumannError]) -> int:
    """Return the exit code of the most serious of these problems, or 0 if there are none.

    Corruption ranks first, then another cluster's files, then gaps, and then anything else that is missing.
    """
    for kind in (Corrupt, FormatTooNew, WrongHistory, ArchiveGap, BeyondArchive, NotFound):
        if any(isinstance(error, kind) for error in problems):
            return kind.exit_code
    return problems[0].exit_code if problems else 0


def _foreign_files(catalog: Catalog) -> list[NeumannError]:
    """Return errors for files of more than one cluster, and for timelines without a history file."""
    problems: list[NeumannError] = []
    clusters = sorted(cluster_id.hex() for cluster_id in catalog.cluster_ids())
    if len(clusters) > 1:
        problems.append(WrongHistory(f"files of {len(clusters)} clusters: {' and '.join(clusters)}"))

    # A history file has no first index. An unusable one is already among the catalog's problems.
    corrupt = {problem.timeline for problem in catalog.problems if not problem.first_index}
    for timeline in sorted(
        {segment.timeline for segment in catalog.newest()} - catalog.histories.keys() - corrupt
    ):
        missing = ArchiveGap(
            f"timeline {timeline}: its history file is missing from the archive",
            remedy=f"copy raft/{names.history_name(timeline)} there, from the leader's data directory",
        )
        problems.append(mark_repairable(missing, "history"))
    return problems


def _join(before: LogRange, after: LogRange) -> LogRange:
    return before._replace(
        last_index=after.last_index,
        first_time_ns=before.first_time_ns or after.first_time_ns,
        last_time_ns=after.last_time_ns or before.last_time_ns,
        files=before.files + 1,
        bytes=before.bytes + after.bytes,
        entries=before.entries + after.entries,
    )
