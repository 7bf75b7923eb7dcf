"""Finds the parts of the log that the history of one row needs, so that the rest is not replayed.

A revision is the index of a write. So if a row and its expiry record have the same revisions in a backup and
in a later one that descends from it, nothing wrote to the row between them. Absence shows nothing: a row that
is absent from both backups may still have existed between them.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from neumann.backup.archive import timelines
from neumann.backup.archive.contradiction import contradiction
from neumann.backup.restorable.path import Snapshot, on_lineage
from neumann.backup.restore.plan import Plan
from neumann.env.loggers import get_logger
from neumann.errors import ColdObject, Corrupt
from neumann.format.command import row_key
from neumann.offline.changes.spans import ReplaySpan, position_of
from neumann.offline.changes.states import record_address
from neumann.offline.in_place import InPlaceReader
from neumann.storage.store.view import View

_log = get_logger("neumann.restore")


class _Revisions(NamedTuple):
    """The revisions of a row in one backup.

    Attributes:
        row: The revision of the row itself.
        record: The revision of its expiry record, or 0 without one.
        newest: The index of the last write to either, including a deletion of the record.
    """

    row: int
    record: int
    newest: int


def spans_of_row(
    reader: InPlaceReader, backups: Sequence[Snapshot], first: Plan, last: Plan, table: str, key: str
) -> list[ReplaySpan]:
    """Return the log from `first` to `last`, except where `backups` show that the row did not change."""
    base = first.path.snapshot
    start_index = first.path.cut.index
    end = position_of(last)
    lineage_backups = on_lineage(backups, timelines.stretches(last.path.cut.history))
    between = sorted(
        (backup for backup in lineage_backups if base.position <= backup.position <= end),
        key=lambda backup: backup.position,
    )

    # End a span where an unchanged interval begins, and start the next one at the backup that ends it.
    spans = []
    for earlier, later in reversed(list(_unchanged_intervals(reader, between, table, key))):
        if start_index < earlier.manifest.point.index:
            spans.append(ReplaySpan(last, base, start_index, earlier.position))
        base = later
        start_index = max(start_index, later.manifest.point.index)
    return [*spans, ReplaySpan(last, base, start_index, end)]


def _unchanged_intervals(
    reader: InPlaceReader, backups: list[Snapshot], table: str, key: str
) -> Iterator[tuple[Snapshot, Snapshot]]:
    """Yield the pairs of backups between which the row did not change, newest first.

    `backups` must be sorted, oldest first.
    """
    remaining = list(backups)
    while len(remaining) > 1:
        later = remaining.pop()
        if (new := _revisions_in(reader, later, table, key)) is None:
            continue

        # Try the oldest backup since the row's last write first. If it matches, those between are not opened.
        for number, earlier in enumerate(remaining):
            if earlier.manifest.point.index < new.newest:
                continue
            old = _revisions_in(reader, earlier, table, key)
            if old is not None and (old.row, old.record) == (new.row, new.record):
                yield earlier, later
                del remaining[number:]
                break


def _revisions_in(reader: InPlaceReader, backup: Snapshot, table: str, key: str) -> _Revisions | None:
    """Return the row's revisions in a backup, or None if the row is absent or the backup is unusable.

    None is safe: the history then reads the log instead.
    """
    try:
        rows = View({}, (), reader.open(backup))
        packed, revision, _ = rows.get(row_key(table, key)) or (None, 0, 0)
        if packed is None:
            return None
        record, record_revision, _ = rows.get(record_address(table, key)) or (None, 0, 0)
    except (ColdObject, Corrupt, FileNotFoundError) as error:
        _log.warning("the history replays more log, because %s cannot be read: %s", backup.directory, error)
        return None

    if contradiction(reader.plan.catalog, backup.manifest) is not None:
        return None
    return _Revisions(
        row=revision, record=0 if record is None else record_revision, newest=max(revision, record_revision)
    )
