"""Finds all columns of a table, as `SELECT *` needs them, without decoding every row for each statement.

A table has no schema, so any row can add a column. `all_fields` works in two steps:

1. Find the *start* of each field: the lowest row address (table and key) at which it occurs. A table file
   never changes, so it is searched only once.
2. Read the live rows from each start until one has the field. The row at the start may have been replaced or
   deleted since, and only the live rows decide the columns and their order.
"""

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from neumann.errors import BadInput
from neumann.format.command import row_key, table_end
from neumann.format.table import Columns
from neumann.storage.query.columns import COLUMNS_MAX, Interrupt, fields_of, fold_of
from neumann.storage.store.merge import BLOCKS_PER_READ
from neumann.storage.store.table_reader import ScanOptions
from neumann.storage.store.view import SortedRows, View

_Starts = Mapping[str, str]
"""The lowest row address at which each field occurs. Threads share it, so it is replaced, never changed."""


class _Search(NamedTuple):
    """The progress of the search for one table's fields in a table file, up to the address `resume_at`."""

    starts: _Starts | None
    """None if the fields allow no skipping, so that their names take no memory."""
    resume_at: str


_searches: WeakKeyDictionary[SortedRows, dict[str, _Search]] = WeakKeyDictionary()
"""The searches by table file and table. Threads need no lock: a lost update only repeats some work."""


def all_fields(view: View, table: str, check: Interrupt) -> list[str]:
    """Return the field of every column, in the order of first occurrence. Raises BadInput for too many."""
    starts = _starts_in_view(view, table, check)
    if starts is None:
        rows = _all_rows(view, table, check)
    else:
        rows = _rows_with_new_fields(view, table, starts, check)

    columns = _columns_of(rows)
    if len(columns) > COLUMNS_MAX:
        raise BadInput(
            f"the rows of {table} have {len(columns)} fields, and SQL takes {COLUMNS_MAX}",
            remedy="name those that you want in place of *",
        )
    return columns


def _columns_of(rows: Iterator[dict[str, Any]]) -> list[str]:
    """Return the fields of these rows that become columns.

    Fields that SQL takes for one name, such as `id` and `ID`, share the column of the first spelling, unless
    one row has several of them. Then each spelling gets a column.
    """
    seen_fields: set[str] = set()
    spellings: dict[str, dict[str, None]] = {}  # by lower-case name; the inner dict is an ordered set
    clashing: set[str] = set()  # the lower-case names that one row has in several spellings
    for fields in rows:
        # While each name has one spelling, a row without a new field changes nothing.
        if seen_fields.issuperset(fields) and len(seen_fields) == len(spellings):
            continue
        seen_fields.update(fields)

        in_this_row: set[str] = set()
        for field in fields:
            if "\0" in field:  # No statement can name it.
                continue
            folded = fold_of(field)
            spellings.setdefault(folded, {})[field] = None
            if folded in in_this_row:
                clashing.add(folded)
            in_this_row.add(folded)

    columns: list[str] = []
    for folded, variants in spellings.items():
        columns.extend(variants if folded in clashing else islice(variants, 1))
    return columns


def _all_rows(view: View, table: str, check: Interrupt) -> Iterator[dict[str, Any]]:
    for rows in view.runs(row_key(table, ""), table_end(table)):
        check()
        yield from map(fields_of, rows.values)


def _rows_with_new_fields(
    view: View, table: str, starts: _Starts, check: Interrupt
) -> Iterator[dict[str, Any]]:
    """Yield, in order, each live row that is the first to have one of the fields."""
    missing = dict(starts)
    stop = table_end(table)
    start = min(missing.values(), default=stop)
    while missing:
        for rows in view.runs(start, stop, blocks_per_read=1, cached_blocks=1):
            check()
            for address, packed in zip(rows.keys, rows.values, strict=True):
                if address < start or missing.keys().isdisjoint(fields := fields_of(packed)):
                    continue
                yield fields
                for field in fields:
                    missing.pop(field, None)
                if not missing:
                    return
                start = min(missing.values())
            if start > rows.keys[-1]:
                break  # A new scan skips the blocks in between.
        else:
            return  # No live row has the remaining fields.


def _starts_in_view(view: View, table: str, check: Interrupt) -> _Starts | None:
    """Return, for each field, an address before which no live row has it, or None to read every row."""
    starts: _Starts | None = {}
    for file in view.files:
        if (starts := _merge_starts(starts, _starts_in_file(file, table, check))) is None:
            return None

    for rows in view.unflushed(row_key(table, ""), table_end(table)):
        check()
        if (starts := _merge_starts(starts, _starts_in_run(rows))) is None:
            return None
    return starts


def _starts_in_file(file: SortedRows, table: str, check: Interrupt) -> _Starts | None:
    """Return the starts in one table file, or None if they allow no skipping.

    A statement that runs out of time leaves its progress to the next one. Otherwise, deleted rows could make
    every statement on a small table time out.
    """
    searches = _searches.setdefault(file, {})
    stop = table_end(table)
    starts, resume_at = searches.get(table, _Search({}, row_key(table, "")))
    if resume_at == stop:
        return starts

    reverse = False
    for rows in file.chunks(resume_at, stop, reverse, *ScanOptions(BLOCKS_PER_READ, cached_blocks=1)):
        if (starts := _merge_starts(starts, _starts_in_run(rows))) is None:
            searches[table] = _Search(None, stop)
            return None
        searches[table] = _Search(starts, rows.keys[-1] + "\0")
        check()

    if table in searches:  # An absent table is not remembered, because statements can name any number.
        searches[table] = _Search(starts, stop)
    return starts


def _starts_in_run(rows: Columns) -> _Starts:
    """Return the starts in one batch of rows."""
    starts: dict[str, str] = {}
    known: set[str] = set()  # HOT PATH: a set tests a row's fields faster than the keys of a dict do.
    for address, packed in zip(rows.keys, rows.values, strict=True):
        if packed is not None and not known.issuperset(fields := fields_of(packed)):
            known.update(fields)
            for field in fields:
                starts.setdefault(field, address)
    return starts


def _merge_starts(first: _Starts | None, second: _Starts | None) -> _Starts | None:
    """Return the lower start of each field, or None if the fields allow no skipping.

    That is so if they are too many to remember, or if SQL takes two for one name (`id` and `ID`, or `key`
    and `_key`): any row could have both, and make them two columns.
    """
    if first is None or second is None:
        return None
    lower = {field: start for field, start in second.items() if field not in first or start < first[field]}
    if not lower:
        return first

    starts = {**first, **lower}
    if len(starts) > COLUMNS_MAX or len({*map(fold_of, starts)}) < len(starts):
        return None
    return starts
