"""Provides the rows for an export, each with the time that it has left to live.

An `ExportSource` hides where the rows come from. `ViewSource` reads them from table files, and the command
line has another source that requests them from a running node.

A row does not store its own lifetime. That is in its "expiry record", a row of the internal EXPIRY_TABLE
which applies to one revision of the row (see node/replica/expiry.py). `Expiries` joins the two.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from neumann.backup.archive.targets import parse_time
from neumann.format import command, values
from neumann.format.command import EXPIRY_TABLE, prefix_end, row_key, split_row_key
from neumann.format.history import History
from neumann.format.times import NS_PER_S, time_text

if TYPE_CHECKING:  # short commands such as `get` import this module and must not load the store
    from neumann.storage.store.view import View

_OVERDUE_S = 1.0
"""The time left for a row that is due but not deleted yet, so that an export has every row of a scan."""


class Row(NamedTuple):
    """A row in its JSON form (format/values.py). `expires_in` is in seconds; None for a permanent row."""

    table: str
    key: str
    value: Any
    revision: int
    time: str
    expires_in: float | None = None


def row_from_packed(table: str, key: str, packed: bytes, revision: int, time_ns: int) -> Row:
    """Return the row that a node stores with this packed value."""
    return Row(table, key, values.to_json(packed), revision, time_text(time_ns))


class SourceTime(NamedTuple):
    """The times from which the age of a source's rows is computed.

    Attributes:
        now_ns: The point in time that the source shows.
        restores: For each restore in its history, the time of the recovery target and the time of the
            restore itself. Rows do not age between the two.
    """

    now_ns: int
    restores: Sequence[tuple[int, int]] = ()


class ExportSource(Protocol):
    """Rows to export: a running node, a snapshot, or a past state."""

    def tables(self) -> list[str]:
        """Return the names of the tables that have a row."""

    def rows(self, table: str, prefix: str) -> Iterator[Row]:
        """Yield the rows of a table whose keys begin with `prefix`, in key order."""

    def get(self, table: str, key: str) -> Row | None:
        """Return one row, or None if it does not exist."""

    def one_state(self, tables: Sequence[str], prefix: str) -> Generator[Iterator[Row]]:
        """Yield all expiry records, and then the rows of each table with this prefix, from one state.

        The caller reads each iterator to its end before it takes the next. Separate calls of `rows` and `get`
        may see different states.
        """

    def time(self) -> SourceTime:
        """Return the source's point in time. This is called only if an exported row expires."""


class ViewSource:
    """An `ExportSource` for the unchanging rows of a `View`, as of `time_ns`."""

    def __init__(self, view: View, history: History, time_ns: int) -> None:
        self._view = view
        restores = [(record.fork_time_ns, record.time_ns) for record in history.records if record.parent]
        self._time = SourceTime(time_ns, restores)

    def tables(self) -> list[str]:
        return self._view.tables()

    def rows(self, table: str, prefix: str) -> Iterator[Row]:
        start = row_key(table, prefix)
        for run in self._view.runs(start, prefix_end(start)):
            for address, packed, revision, time_ns in zip(*run, strict=True):
                assert packed is not None, "a view has no deleted rows"
                yield row_from_packed(*split_row_key(address), packed, revision, time_ns)

    def get(self, table: str, key: str) -> Row | None:
        packed, revision, time_ns = self._view.get(row_key(table, key)) or (None, 0, 0)
        return None if packed is None else row_from_packed(table, key, packed, revision, time_ns)

    def one_state(self, tables: Sequence[str], prefix: str) -> Generator[Iterator[Row]]:
        yield self.rows(EXPIRY_TABLE, "")
        for table in tables:
            yield self.rows(table, prefix)

    def time(self) -> SourceTime:
        return self._time


class _ExpiryRecord(NamedTuple):
    """An expiry record: the row expires `seconds` after `written_ns` if it still has this revision."""

    revision: int
    seconds: float
    written_ns: int


class Expiries:
    """Joins rows with the `records` of the same state. It keeps only those of `tables` and `prefix`."""

    def __init__(
        self, source: ExportSource, records: Iterable[Row], tables: Sequence[str], prefix: str
    ) -> None:
        self._source = source
        self._time: SourceTime | None = None

        self._records: dict[tuple[str, str], _ExpiryRecord] = {}
        for row in records:
            if decoded := _decode_record(row):
                expiring, record = decoded
                if expiring.table in tables and expiring.key.startswith(prefix):
                    self._records[expiring.table, expiring.key] = record

    def join(self, row: Row) -> Row:
        """Return the row with its remaining lifetime, or unchanged if it is permanent."""
        record = self._records.get((row.table, row.key))
        if record is None or record.revision != row.revision:
            return row

        self._time = self._time or self._source.time()
        now_ns, restores = self._time

        # Time that a later restore has undone does not count towards the row's age.
        undone_ns = sum(
            max(0, min(restored_ns, now_ns) - target_ns)
            for target_ns, restored_ns in restores
            if target_ns >= record.written_ns
        )
        age_s = max(0, now_ns - record.written_ns - undone_ns) / NS_PER_S

        remaining_s = round(record.seconds - age_s, 3)
        minimum_s = min(record.seconds, _OVERDUE_S)
        return row._replace(expires_in=max(remaining_s, minimum_s))


def _decode_record(row: Row) -> tuple[command.Expiring, _ExpiryRecord] | None:
    """Decode a row of EXPIRY_TABLE into its stored form and the resolved record. Return None if invalid."""
    record = command.read_expiry_record(values.from_json(row.value))
    if record is None:
        return None
    _, written_ns = record.start(row.revision, parse_time(row.time))
    return record, _ExpiryRecord(record.row_revision(row.revision), record.seconds, written_ns)
