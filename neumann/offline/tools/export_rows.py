"""Writes the rows of an `ExportSource` as JSON Lines or CSV, for `neumann-admin export`.

A JSON line holds one whole row, with its table, revision and time. A CSV file holds one table: the column
`key`, and a column for each top-level field of the values. A value that is not a map goes into the column
`value`, and a remaining lifetime into EXPIRES_COLUMN. `neumann-admin import` reads both formats.
"""

import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from typing import NamedTuple

import msgpack

from neumann.errors import BadInput, NotFound
from neumann.format import values
from neumann.offline.tools.export_sources import Expiries, ExportSource, Row
from neumann.offline.tools.import_records import EXPIRES_COLUMN, escape, escape_key
from neumann.offline.tools.streams import spool
from neumann.progress import Progress, no_progress

_NEEDS_QUOTES = re.compile(r'[",\r\n]')
_json_text = json.JSONEncoder(ensure_ascii=False, check_circular=False).encode
"""`json.dumps` would build this encoder again for each call."""


class Exported(NamedTuple):
    """How many rows were written, and how many of them expire."""

    rows: int
    expiring: int


def export_rows(
    source: ExportSource,
    tables: Sequence[str],
    write: Callable[[str], object],
    *,
    prefix: str = "",
    as_csv: bool = False,
    raw: bool = False,
    progress: Progress = no_progress,
) -> Exported:
    """Export one state of the rows of `tables` whose keys begin with `prefix`. `write` gets each line.

    CSV text that a spreadsheet would take for a formula gets a leading apostrophe, unless `raw` is set.
    `progress` is called with the number of rows so far, and -1 for the unknown total.

    Raises NotFound if a table has no such rows, because its name may be misspelled.
    """
    if as_csv and len(tables) > 1:
        raise BadInput("a CSV file holds one table", remedy="export one at a time, or use JSON Lines")

    count = expiring = 0

    def counted_rows() -> Iterator[Row]:
        nonlocal count, expiring
        for count, row in enumerate(_rows_with_expiry(source, tables, prefix), 1):
            expiring += row.expires_in is not None
            progress(count, -1)
            yield row

    rows = counted_rows()
    lines = _csv_lines(rows, raw=raw) if as_csv else map(_json_line, rows)
    for line in lines:
        write(line)
    return Exported(count, expiring)


def _rows_with_expiry(source: ExportSource, tables: Sequence[str], prefix: str) -> Iterator[Row]:
    """Yield the rows of each table once, with their `expires_in` filled in."""
    tables = list(dict.fromkeys(tables))
    with closing(source.one_state(tables, prefix)) as state:
        expiries = Expiries(source, next(state), tables, prefix)
        for table, rows in zip(tables, state, strict=True):
            has_rows = False
            for row in rows:
                has_rows = True
                yield expiries.join(row)
            if not has_rows:
                raise _no_rows_error(source, table, prefix)


def _no_rows_error(source: ExportSource, table: str, prefix: str) -> NotFound:
    message = f"table {table} has no rows"
    if prefix:
        message += f" with the prefix {prefix!r}"
    existing = source.tables()
    remedy = f"existing tables: {', '.join(existing) or 'none'}"
    return NotFound(message, remedy=remedy, detail={"tables": existing})


def _json_line(row: Row) -> str:
    fields = row._asdict()
    if row.expires_in is None:
        del fields["expires_in"]
    return f"{_json_text(fields)}\n"


def _csv_lines(rows: Iterable[Row], raw: bool) -> Iterator[str]:
    """Yield the header line, and then a line for each row.

    The columns are known only after the last row, so the lines pass through a temporary file. A column
    that appears later goes to the right, so an earlier line lacks only commas at its end.
    """
    columns: dict[str, None] = {}  # A set that keeps the order of first appearance.
    pack = msgpack.Packer().pack
    with spool() as spooled:
        for row in rows:
            # A tagged value, such as bytes, only looks like a map in JSON (see format/values.py).
            is_map = isinstance(row.value, dict) and not values.looks_tagged(row.value)
            fields = row.value if is_map else {"value": row.value}
            if reserved := fields.keys() & {"key", EXPIRES_COLUMN}:
                name = reserved.pop()
                message = f"{row.table}/{row.key} has a field named {name}, which is a reserved CSV column"
                raise BadInput(message, remedy="export JSON Lines: omit --csv")
            if row.expires_in is not None:
                fields = {**fields, EXPIRES_COLUMN: row.expires_in}

            if not fields.keys() <= columns.keys():
                columns.update(dict.fromkeys(fields))
            line = _csv_line(row.key, map(fields.get, columns), raw)
            spooled.write(pack((line, len(columns))))

        spooled.seek(0)
        yield _csv_line("key", columns, raw) + "\n"
        for line, width in msgpack.Unpacker(spooled, max_buffer_size=0):  # 0 lifts the limit on a line.
            yield f"{line}{',' * (len(columns) - width)}\n"


def _csv_line(key: str, cells: Iterable[object], raw: bool) -> str:
    """Format one CSV line without its end. A cell that is not text becomes JSON, and None an empty cell."""
    texts = [_quoted(key if raw else escape_key(key))]
    for cell in cells:
        if type(cell) is str:
            texts.append(_quoted(cell if raw else escape(cell)))
        elif type(cell) in (int, float):  # This equals their JSON, because NaN and infinity have tags.
            texts.append(repr(cell))
        else:
            texts.append("" if cell is None else _quoted(_json_text(cell)))
    return ",".join(texts)


def _quoted(text: str) -> str:
    """Put a cell in quotes if it needs them."""
    # csv.writer is not used: it leaves a bare carriage return unquoted, unless lines end with one.
    return '"' + text.replace('"', '""') + '"' if _NEEDS_QUOTES.search(text) else text
