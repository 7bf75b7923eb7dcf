"""Writes the rows of a source as JSON Lines or CSV."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from neumann.errors import BadInput, NotFound
from neumann.format import values
from neumann.offline.tools.export_sources import Expiries, Row, Source
from neumann.offline.tools.import_records import EXPIRES_COLUMN, escape, escape_key
from neumann.offline.tools.streams import spool
from neumann.progress import Progress, no_progress

_NEEDS_QUOTES = re.compile(r'[",\r\n]')


class Exported(NamedTuple):
    """How many rows were written, and how many of them expire."""

    rows: int
    expiring: int


def export_rows(
    source: Source,
    tables: Sequence[str],
    write: Callable[[str], object],
    *,
    prefix: str = "",
    as_csv: bool = False,
    raw: bool = False,
    progress: Progress = no_progress,
) -> Exported:
    """Pass each line to `write`. `raw` turns off the spreadsheet escape of CSV. `progress` counts rows, with
    a total of -1. NotFound if a table has no rows, because its name may be misspelled."""
    if as_csv and len(tables) > 1:
        raise BadInput("a CSV file holds one table", remedy="export one at a time, or use JSON Lines")
    count = expiring = 0

    def counted() -> Iterator[Row]:
        nonlocal count, expiring
        for count, row in enumerate(_rows(source, tables, prefix), 1):
            expiring += row.expires_in is not None
            progress(count, -1)
            yield row

    for line in _csv_lines(counted(), raw) if as_csv else map(_json_line, counted()):
        write(line)
    return Exported(count, expiring)


def _rows(source: Source, tables: Sequence[str], prefix: str) -> Iterator[Row]:
    expiries = Expiries(source, tables, prefix)
    for table in dict.fromkeys(tables):
        row = None
        for row in source.rows(table, prefix):
            if joined := expiries.join(row):
                yield joined
        if row is None:
            what = f"table {table} has no rows" + (f" with the prefix {prefix!r}" if prefix else "")
            existing = source.tables()
            remedy = f"existing tables: {', '.join(existing) or 'none'}"
            raise NotFound(what, remedy=remedy, detail={"tables": existing})


def _json_line(row: Row) -> str:
    fields = row._asdict()
    if row.expires_in is None:
        del fields["expires_in"]
    return f"{json.dumps(fields, ensure_ascii=False)}\n"


def _csv_lines(rows: Iterable[Row], raw: bool) -> Iterator[str]:
    """The header and the rows. The columns are known only after the last row, so the rows are spooled."""
    columns: dict[str, None] = {}
    with spool() as spooled:
        for row in rows:
            is_map = isinstance(row.value, dict) and not values.looks_tagged(row.value)
            fields = row.value if is_map else {"value": row.value}
            for name in fields.keys() & {"key", EXPIRES_COLUMN}:
                what = f"{row.table}/{row.key} has a field named {name}, which is a reserved CSV column"
                raise BadInput(what, remedy="export JSON Lines: omit --csv")
            if row.expires_in is not None:
                fields = {**fields, EXPIRES_COLUMN: row.expires_in}
            columns.update(dict.fromkeys(fields))
            spooled.write(f"{json.dumps([row.key, fields])}\n")
        spooled.seek(0)
        yield _csv_line("key", columns, raw)
        for line in spooled:
            key, fields = json.loads(line)
            yield _csv_line(key, map(fields.get, columns), raw)


def _csv_line(key: str, cells: Iterable[object], raw: bool) -> str:
    """Not csv.writer, which leaves a bare carriage return unquoted unless lines end with one."""
    texts = [key if raw else escape_key(key)]
    for cell in cells:
        if isinstance(cell, str):
            texts.append(cell if raw else escape(cell))
        else:
            texts.append("" if cell is None else json.dumps(cell, ensure_ascii=False))
    quoted = ('"' + text.replace('"', '""') + '"' if _NEEDS_QUOTES.search(text) else text for text in texts)
    return ",".join(quoted) + "\n"
