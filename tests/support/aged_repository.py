"""Writes the repository of a cluster that ran for days, in seconds: a segment a minute, a backup a day.

Tests and benchmarks use it to see how commands behave on a large repository. No node runs: the files are
encoded directly.
"""

from __future__ import annotations

import random
import time
from collections.abc import Collection
from pathlib import Path

from neumann.backends.router import Backends
from neumann.backup.data_directory.adopt import empty_base
from neumann.backup.files.check_records import READ, Check, write_check
from neumann.backup.files.extent import note_log
from neumann.backup.files.header_cache import remember_log
from neumann.backup.files.repository import BACKUP, RepositoryFiles
from neumann.backup.retention.policy import Keep
from neumann.env.disk import RealDisk
from neumann.format import command, frame, history, manifest, names, segment, special
from neumann.format.manifest import Archiving
from neumann.format.table import Version
from neumann.node.protection import expiry_schedule
from tests.support.tables import write_table

TABLE, LAST_POINT, OLD_KEY, PART_KEY = "t", "last", "old", "part"
_START_NS, _MINUTE_NS = 1_700_000_000 * 10**9, 60 * 10**9
_BLOCK_BYTES, _ROWS_A_SEGMENT, _KEYS = 32 * 1024, 20, 10_000


def time_of(number: int) -> int:
    """Return the time of the writes in the segment with this number, counted from 0."""
    return _START_NS + (number + 1) * _MINUTE_NS


def write_aged(
    root: Path,
    segments: int,
    per_backup: int,
    rows_a_segment: int = _ROWS_A_SEGMENT,
    old_key_in: Collection[int] = (),
) -> int:
    """Write a repository with a verified backup every `per_backup` segments. Return the number of rows.

    The newest `per_backup` segments follow the last backup, and are not in the header cache, as in the worst
    hour of a day. The last segment has the restore point LAST_POINT. Only the segments with the numbers
    `old_key_in` write the row OLD_KEY.
    """
    disk, rng = RealDisk(), random.Random(1)
    for name in (names.WAL, names.TABLES):
        (root / name).mkdir(parents=True)
    repository = RepositoryFiles(Backends(disk), str(root), b"aged")

    base = empty_base("n1", "h1:7878", b"s" * 16, _START_NS, b"c" * 16, 7, _BLOCK_BYTES)
    timeline, last, rows = base.history.timeline, base.point, dict[str, Version]()
    (root / names.WAL / names.history_name(timeline)).write_bytes(history.encode(base.history))

    for number in range(segments):
        first, time_ns, puts = last.index + 1, time_of(number), []
        for index in range(first, first + rows_a_segment):
            key, value = f"k{rng.randrange(_KEYS):05}", command.pack_value(rng.randbytes(50).hex())
            if index == first and number in old_key_in:
                key = OLD_KEY
            rows[command.row_key(TABLE, key)] = value, index, time_ns
            puts.append(command.encode_put(TABLE, key, value))

        # A segment has two frames: the puts and the seal.
        data = frame.encode(frame.Kind.DATA, first, 1, time_ns, last.chain, puts)
        kind, body = special.encode(special.Marker(seal=True, name=LAST_POINT * (number == segments - 1)))
        seal = frame.encode(kind, data.header.last_index + 1, 1, time_ns + 1, data.header.end.chain, [body])
        head = segment.SegmentHeader(base.history.cluster_id, timeline, first, last.term, last.chain)
        path = root / names.WAL / names.segment_name(timeline, first)
        path.write_bytes(segment.encode_header(head) + data.data + seal.data)
        last = seal.header.end

        # Backups are spaced from the end of the log, and the last segment gets none.
        if (remaining := segments - number - 1) and not remaining % per_backup:
            table = write_table(disk, str(root / names.TABLES), sorted(rows.items()), _BLOCK_BYTES)
            assert table is not None
            state = base._replace(
                point=last, time_ns=time_ns + 1, tables=(table,), archiving=Archiving(True, last.index)
            )
            repository.write(
                f"{names.SNAPSHOTS}/{state.snapshot_id}/{names.MANIFEST}", manifest.encode(state)
            )
            write_check(
                repository, Check(state.snapshot_id, READ, time_ns, "", str(timeline), last.index, time_ns)
            )
            if remaining == per_backup:
                remember_log(repository)
    return len(rows)


def add_part(root: Path) -> Path:
    """Continue the log with a part of one write, as `protect` leaves its open segment. Returns its path."""
    newest = max((root / names.WAL).glob(f"*{names.SEGMENT}"))
    data = newest.read_bytes()
    cluster_id, timeline, *_ = segment.decode_header(data, str(newest))
    last = frame.decode_run(data[segment.SEGMENT_HEADER_BYTES :])[-1].header

    head = segment.SegmentHeader(cluster_id, timeline, last.last_index + 1, last.term, last.chain)
    put = command.encode_put(TABLE, PART_KEY, command.pack_value(1))
    write = frame.encode(frame.Kind.DATA, head.first_index, last.term, last.time_ns + 1, last.chain, [put])
    path = newest.with_name(names.segment_name(timeline, head.first_index) + names.PART)
    path.write_bytes(segment.encode_header(head) + write.data)

    (root / names.CLAIM).mkdir(exist_ok=True)
    (root / names.CLAIM / names.CLAIM_USED).write_bytes(b"used")
    return path


def add_records(root: Path, keep: Keep) -> None:
    """Add the records that a running store leaves in its repository.

    They describe its backups, its log's extent, and a recent expiry with the limits `keep`. Without the
    record of the expiry, a `close` waits for an expiry that a real store would not run.
    """
    repository = RepositoryFiles(Backends(RealDisk()), str(root), b"aged")
    [path] = (root / names.WAL).glob("*.history")
    lineage = history.decode(path.read_bytes(), str(path))
    owner = {"cluster_id": lineage.cluster_id.hex(), "timeline": str(lineage.timeline)}

    for backup in repository.published():
        repository.write_record(BACKUP, backup.id, {"name": "", "created_ns": backup.time_ns, **owner})
    note_log(repository)
    expiry_schedule.note_done(repository, keep, str(lineage.timeline), time.time_ns())


def write_month(root: Path, segments_a_day: int, rows_a_segment: int) -> int:
    """Write 30 daily backups, each followed by a day of log. Return the number of log entries of a day.

    The log before the first backup has expired. The row OLD_KEY is older than that backup, and changes on the
    tenth day.
    """
    old_key_in = 0, 10 * segments_a_day + segments_a_day // 2
    write_aged(root, 31 * segments_a_day, segments_a_day, rows_a_segment, old_key_in)
    for expired in sorted((root / names.WAL).glob(f"*{names.SEGMENT}"))[:segments_a_day]:
        expired.unlink()
    return segments_a_day * (rows_a_segment + 1)
