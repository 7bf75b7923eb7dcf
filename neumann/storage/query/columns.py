"""Maps stored rows to SQL columns and cells.

A table has no schema, so its columns are the fields that its rows have:

    key, revision, time   in every row; time is ISO 8601 in UTC with nanoseconds
    <field>               if the value is a map whose keys are text; NULL in rows without that field
    value                 any other value

A field with an empty name, or with the name of one of the first three columns, gets a `_` in front. Fields
that differ only in the case of ASCII letters have the same "fold". They are one column, because SQL does not
distinguish them, unless one row has several of them (spelling.py). A boolean becomes 1 or 0, a bin a BLOB,
and a nested value JSON text (format/values.py).

SQL has no integer beyond 64 bits signed. A query that reads one is refused: a REAL would have other digits.
"""

import json
import string
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import lru_cache
from itertools import chain
from typing import Any
from weakref import WeakKeyDictionary

from neumann.errors import BadInput
from neumann.format.command import pack_value, row_key, table_end, unpack_value
from neumann.format.values import plain
from neumann.storage.store.stored_types import WHOLE_VALUE
from neumann.storage.store.view import View

FIXED = ("key", "revision", "time")
COLUMNS_MAX = 1_900
"""The most columns of one table, besides the fixed ones. SQLite allows 2,000."""

SqlValue = None | int | float | str | bytes
Interrupt = Callable[[], None]
"""Called often while rows are read; an exception in it ends the reading."""

_FIRST_ROWS = 200
"""After this many rows, the search for a field also tries the last row."""
_CACHED_BLOCKS = 4
"""How many blocks of each table file to cache. Every search for a field begins in the same blocks."""
_PACKED_FIXED = {column: pack_value(column) for column in FIXED}
_MSGPACK_ARRAY_32 = b"\xdd"
_LOWER = str.maketrans(string.ascii_uppercase, string.ascii_lowercase)
_ONLY_TEXT = frozenset({str})
_SQL_TYPES = frozenset({str, float, bytes, type(None)})
_to_json = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), check_circular=False).encode
"""`json.dumps` would build an encoder for each cell."""
_first_rows: WeakKeyDictionary[View, dict[tuple[str, bool], bytes | None]] = WeakKeyDictionary()
"""Caches `first_row` by table and direction. A view never changes, and a statement needs that row often."""


def fold(name: str) -> str:
    """Return the name with its ASCII letters in lower case. SQL treats names with the same fold as equal."""
    return name.lower() if name.isascii() else name.translate(_LOWER)  # `lower` is much faster.


def column_of(field: str) -> str:
    """Return the column that shows a field."""
    return f"_{field}" if not field or fold(field) in FIXED else field


def quoted(column: str) -> str:
    """Return a column's name in quotes, because any name may be a keyword."""
    return '"' + column.replace('"', '""') + '"'


@lru_cache(maxsize=4096)
def fold_of(field: str) -> str:
    """Return the folded name of the column that shows a field."""
    return fold(column_of(field))


def fields_of(packed: bytes | None) -> dict[str, Any]:
    """Decode a stored value into its fields. Anything but a map with text keys is the one field `value`."""
    assert packed is not None, "a view shows no tombstones"
    value = unpack_value(packed)
    if type(value) is dict and _ONLY_TEXT.issuperset(map(type, value)):
        return value
    return {WHOLE_VALUE: value}


def cell(value: Any) -> SqlValue:
    """Convert the value of a field for SQLite."""
    # Hot path: a `match` on classes would cost several times as much.
    kind = type(value)
    if kind in _SQL_TYPES or (kind is int and value < 2**63):  # MessagePack has none below -2**63
        return value  # type: ignore[no-any-return]  # mypy does not narrow by a set of types
    if kind is bool:
        return int(value)
    if kind is int:
        raise BadInput(
            f"a row has the integer {value}, which is beyond the 64 bits of SQL",
            remedy="leave that row or field out of the query; get and scan show it",
        )
    return _to_json(plain(value))


def hidden_fields(values: Sequence[bytes | None], columns: Collection[str]) -> list[str]:
    """Return the fixed `columns` that hide a field of the same name in one of the values, sorted."""
    # Hot path: a join calls this for each row that it looks up. Decode only a value that contains the name.
    hidden = []
    for column in columns:
        packed_name = _PACKED_FIXED[column]
        for value in values:
            if value and value.lower().find(packed_name) >= 0 and column in map(fold, fields_of(value)):
                hidden.append(column)
                break
    hidden.sort()
    return hidden


def all_have_field(values: Sequence[Any], field: str) -> bool:
    """Return whether each of the packed values is known to have this field."""
    import msgspec

    # Hot path: msgspec decodes no value of a field. A search for the name would be misled by nested values.
    packed_list = b"".join([_MSGPACK_ARRAY_32, len(values).to_bytes(4, "big"), *values])
    try:
        _decoder_requiring(field).decode(packed_list)
    except msgspec.MsgspecError, ValueError, RecursionError:
        return False
    return True


@lru_cache(maxsize=64)
def _decoder_requiring(field: str) -> Any:
    """Build a decoder for a list of rows that fails if a row lacks the field."""
    import msgspec

    row = msgspec.defstruct("Row", [("field", msgspec.Raw)], rename={"field": field})
    return msgspec.msgpack.Decoder(list[row])  # type: ignore[valid-type]  # the class is made at run time


def first_row(view: View, table: str, reverse: bool = False) -> list[bytes | None]:
    """Return the packed value of the table's first row, or with `reverse` of its last.

    The value comes in a list, which is empty if the table has no rows.
    """
    cached = _first_rows.setdefault(view, {})
    if (table, reverse) not in cached:
        rows = view.scan(row_key(table, ""), table_end(table), 1, reverse)
        if not rows:
            return []  # Not remembered, because statements can name any number of absent tables.
        [(_, version)] = rows
        cached[table, reverse] = version[0]
    return [cached[table, reverse]]


def find_fields(
    view: View, table: str, folds: Collection[str], guesses: Collection[str], check: Interrupt
) -> list[str] | None:
    """Find the stored field for each of the folded column names, or return None if one is in no row.

    Each field is spelled as in the first row that has it.

    A field that the first rows lack was probably added later. So if the last row has one of the names in
    `guesses`, the search for it ends early.
    """
    missing = set(folds)
    matches = []
    if not missing:
        return []

    for field in _field_names(view, table, missing, guesses, check):
        if fold_of(field) in missing:
            missing.remove(fold_of(field))
            matches.append(field)
            if not missing:
                return matches
    return None


def _field_names(
    view: View, table: str, missing: Collection[str], guesses: Collection[str], check: Interrupt
) -> Iterator[str]:
    """Yield the fields of the rows that may have a `missing` column. The caller removes those it finds."""
    yield from chain.from_iterable(map(fields_of, first_row(view, table)))  # This is usually enough.

    rows_seen = 0
    start, stop = row_key(table, ""), table_end(table)
    for rows in view.runs(start, stop, blocks_per_read=1, cached_blocks=_CACHED_BLOCKS):
        check()
        if not rows_seen or _may_have_any(rows.values, missing):
            yield from chain.from_iterable(map(fields_of, rows.values))
        if rows_seen < _FIRST_ROWS <= rows_seen + len(rows.values):
            (last,) = first_row(view, table, reverse=True)
            yield from (field for field in fields_of(last) if field in guesses)
        rows_seen += len(rows.values)


def _may_have_any(values: Sequence[Any], folds: Collection[str]) -> bool:
    """Return whether a value may have one of these columns. Searching is faster than decoding."""
    packed = b"".join(values).lower()
    return any(column == WHOLE_VALUE or column.removeprefix("_").encode() in packed for column in folds)
