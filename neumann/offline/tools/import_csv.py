"""Reads CSV in two passes. The first decides the type of each column: 01234 makes a column text, and 3,5 is
an error until the user specifies whether the comma is a decimal mark. The second yields the records."""

from __future__ import annotations

import csv
import re
import shlex
from collections import Counter, deque
from collections.abc import Iterator
from dataclasses import dataclass
from decimal import Decimal
from itertools import islice, zip_longest
from typing import Any, NamedTuple, TextIO

from neumann.errors import BadInput
from neumann.format import values
from neumann.offline.tools.import_records import (
    EXPIRES_COLUMN,
    ROW_CHARS_MAX,
    TOO_LONG,
    Notice,
    Notify,
    Reading,
    Record,
    check_decoded,
    is_escaped,
    lines_of,
    checked_name,
)

_BACKSLASH_ESCAPE = re.compile(r'\\[\\"]')
_QUOTED_AFTER_SPACE = re.compile(r'\s+"((?:[^"]|"")*+)"\s*')
_DELIMITERS = ",;\t|"
_TITLE_ROWS_MAX = 20
"""How far down the header may be: a title or empty rows may precede it."""
_UNNAMED = "unnamed"
"""What --key calls a first column without a name, as pandas and R write for their row labels."""
_EMPTY_CELLS = (
    'if that means a missing value, leave such cells empty (in R: write.csv(..., na="")), '
    "and import again with --overwrite"
)
_PLAIN_FRACTIONS = (
    "begin such fractions with a digit, as in 0.5 or -0.5, and import again with --overwrite; "
    "or use CAST(... AS REAL) in SQL"
)

_EXPONENT = r"([eE][-+]\d{1,9})?"
"""1e5 is text, because it may be an id."""
_NUMBER = re.compile(r"-?(0|[1-9]\d*)(\.\d+)?" + _EXPONENT)
_INTEGERS = range(-(2**63), 2**64)
_DIGITS_MAX = 17
"""A longer number is text, unless a float or an integer has exactly its digits."""
_NUMBER_CHARS_MAX = 400
"""The largest float has 309 digits before its point."""
_NOT_FINITE = frozenset({"nan", "inf", "-inf", "NaN", "Infinity", "-Infinity"})
_TRUTH = {"true": True, "false": False}
_GROUPS = {
    ",": re.compile(r"[-+]?(\d+|\d{1,3}([.' \u00a0\u202f]\d{3})+)(,\d+)?" + _EXPONENT),
    ".": re.compile(r"[-+]?(\d+|\d{1,3}([,' \u00a0\u202f]\d{3})+)(\.\d+)?" + _EXPONENT),
}
"""Numbers with this decimal mark, with or without thousands separators."""
_COMMA = re.compile(r"[-+]?\d[\d.,' \u00a0\u202f]*,\d+([eE][-+]\d+)?|[-+]?\d{1,3}(\.\d{3}){2,}")
"""3,5 or 1.234,56 or 1,234 or 1.234.567: a number whose value depends on the locale."""
_POINT = re.compile(r"[-+]?\d{1,3}\.\d{3}")
"""1.234, which is above a thousand in many files with semicolons."""
_FRACTION = re.compile(r"([-+]?|\+\d)\.\d+" + _EXPONENT)
""".097 or +0.5: a number to a reader. It stays text, because scripts may rely on that."""


class _Header(NamedTuple):
    """The dialect and the header row. `key` is the column with the keys, `escaped` counts escaped names."""

    delimiter: str
    has_spaces: bool
    line: int
    names: list[str]
    key: str
    escaped: int


class _Cell(NamedTuple):
    line: int
    text: str


@dataclass
class _Column:
    """The first cell of each kind in a column, and counts."""

    text: _Cell | None = None
    ambiguous: _Cell | None = None
    fraction: _Cell | None = None
    lossy: _Cell | None = None
    long_integer: _Cell | None = None
    not_finite: _Cell | None = None
    escaped: _Cell | None = None
    escaped_count: int = 0
    has_data: bool = False


def csv_records(text: TextIO, reading: Reading, notify: Notify) -> Iterator[Record]:
    """Decide the column types, report them, and return the records. BadInput if the file is ambiguous."""
    header = _find_header(text, reading)
    if unknown := set(reading.text) - set(header.names):
        raise BadInput(f"--text: there is no column {', '.join(sorted(unknown))}")
    columns = _survey(text, header, reading)
    for name, column in columns.items():
        if column.text is None and column.ambiguous is not None:
            line, cell = column.ambiguous
            raise BadInput(
                f"line {line}, {name}: the value of {cell} depends on the locale",
                remedy=f"give --decimal , or --decimal . or, if it is text, --text {shlex.quote(name)}",
                detail={"line": line, "column": name},
            )
    for notice in _notices(header, columns, reading):
        notify(notice)
    as_text = {name for name, column in columns.items() if column.text is not None} | {*reading.text}
    return _records(text, header, reading, as_text)


def _notices(header: _Header, columns: dict[str, _Column], reading: Reading) -> Iterator[Notice]:
    keep = "--raw keeps the apostrophe"
    if header.line > 1:
        yield Notice("note", header.line, "this line is the header")
    if header.escaped:
        yield Notice("warning", header.line, f"unescaped {header.escaped} of the column names; {keep}")
    if "" in columns and columns[""].has_data:
        what = f"the first column has no name and is not imported; name it, or give --key {_UNNAMED}"
        yield Notice("warning", header.line, what)
    for name, column in columns.items():
        if column.escaped is not None:
            line, cell = column.escaped
            what = f"unescaped {cell[:40]} to {cell[1:40]}, {column.escaped_count:,} in column {name}; {keep}"
            yield Notice("warning", line, what)
        if column.text is not None and (column.has_data or column.ambiguous or column.fraction):
            line, cell = column.text
            what = f"column {name} is text, not numbers, because of {cell!r:.40}"
            if _may_mean_missing(cell):
                what += f"; {_EMPTY_CELLS}"
            elif column.text == column.fraction:
                what += f"; {_PLAIN_FRACTIONS}"
            yield Notice("note", line, what)
        doubtful = column.long_integer or (None if column.has_data else column.not_finite)
        if column.text is None and (first := column.lossy or doubtful):
            line, cell = first
            what = (
                f"so {cell} becomes {_parse(cell, reading.decimal)}"
                if column.lossy
                else f"but {cell} may be text"
            )
            keep_text = f"--text {shlex.quote(name)} keeps it as written"
            yield Notice("warning", line, f"column {name} is read as numbers, {what}; {keep_text}")


def _may_mean_missing(cell: str) -> bool:
    """Programs and people write NA, #N/A, NULL, a dash and much else for a missing number, but no digit."""
    return not any(map(str.isdigit, cell))


class _Lines:
    """Feeds a CSV reader, and can take back the lines of its current record."""

    def __init__(self, text: TextIO) -> None:
        self.taken: list[str] = []
        self._unread = lines_of(text)
        self._returned = deque[str]()

    def __iter__(self) -> Iterator[str]:
        chars = 0
        while line := self._returned.popleft() if self._returned else next(self._unread, ""):
            chars = len(line) + (chars if self.taken else 0)
            self.taken.append(line)
            if chars > ROW_CHARS_MAX:
                raise csv.Error(TOO_LONG)
            yield line

    def end_record(self, count: int) -> None:
        """Continue after the first `count` lines of the current record."""
        self._returned.extendleft(reversed(self.taken))
        self.taken.clear()
        for _ in range(count):
            self._returned.popleft()


def _rows(
    text: TextIO, delimiter: str, header: _Header | None = None
) -> Iterator[tuple[int, list[str], str]]:
    """(line, cells, error) of each row that is not empty."""
    lines, number, reader = _Lines(text), 1, None
    has_spaces = header is not None and header.has_spaces
    while True:
        reader = reader or csv.reader(lines, delimiter=delimiter, skipinitialspace=has_spaces, strict=True)
        try:
            cells = _next_row(reader)
            count, error = len(lines.taken), ""
        except csv.Error as invalid:
            # Only one line is refused, because an unclosed quote has swallowed the following rows.
            cells, count, error, reader = [], 1, f"invalid CSV: {invalid}", None
        if cells is None:
            return
        if header is not None and number > header.line and not _fits(cells, header):
            escaped_count = _lines_of_escaped_record(lines, header)
            if escaped_count > count:
                cells, count = [], escaped_count
                error = f'invalid CSV up to line {number + count - 1}: escape a quote as "", not as \\"'
        if error or any(cell.strip() for cell in cells):
            yield number, cells, error
        lines.end_record(count)
        number += count


def _fits(cells: list[str], header: _Header) -> bool:
    width = len(header.names)
    return len(cells) >= width and not any(cells[width:])


def _lines_of_escaped_record(lines: _Lines, header: _Header) -> int:
    """How many lines the current record has if a backslash escapes a quote, as in MySQL; 0 if it is invalid
    then too. They are refused together, or a line from inside a cell could become a row."""
    if not any('\\"' in line for line in lines.taken):
        return 0
    lines.end_record(0)
    masked = (_BACKSLASH_ESCAPE.sub("_", line) for line in lines)
    reader = csv.reader(masked, delimiter=header.delimiter, skipinitialspace=header.has_spaces, strict=True)
    try:
        return len(lines.taken) if _fits(_next_row(reader) or [], header) else 0
    except csv.Error:
        return 0


def _next_row(reader: Iterator[list[str]]) -> list[str] | None:
    previous = csv.field_size_limit(ROW_CHARS_MAX)  # a setting of the whole process, so it is restored
    try:
        return next(reader, None)
    finally:
        csv.field_size_limit(previous)


def _find_header(text: TextIO, reading: Reading) -> _Header:
    """The first row with the key column, and the delimiter that splits it into the most columns. Only titles
    may precede it: otherwise it is a data row with a cell that equals the column's name."""
    key, candidates, widest, error = reading.key or "key", list[_Header](), list[str](), ""
    widths: dict[str, dict[int, int]] = {delimiter: {} for delimiter in _DELIMITERS}
    for delimiter in _DELIMITERS:
        for line, cells, invalid in islice(_rows(text, delimiter), _TITLE_ROWS_MAX):
            widths[delimiter][line] = max((n for n, cell in enumerate(cells, 1) if cell.strip()), default=0)
            names = [_column_name(cell) for cell in cells]
            escaped = 0 if reading.raw else sum(map(is_escaped, names))
            names = [name[1:] if escaped and is_escaped(name) else name for name in names]
            if key == _UNNAMED and names[:1] == [""] and key not in names:
                names[0] = key
            widest, error = max(widest, names, key=len), error or (invalid and f"line {line}: {invalid}")
            if same := [name for name in names if name == key] or [
                name for name in names if name.casefold() == key.casefold()
            ]:
                has_spaces = len(cells) > 1 and all(cell.startswith(" ") for cell in cells[1:])
                candidates.append(_Header(delimiter, has_spaces, line, names, same[0], escaped))
                break
    if not candidates:
        remedy = "--key names the column of the keys"
        if widest[:1] == [""]:
            remedy += f"; the first column has no name: --key {_UNNAMED} uses it"
        raise BadInput(f"there is no column {key}: {', '.join(widest) or error:.80}", remedy=remedy)
    header = min(candidates, key=lambda one: (one.line, -len(one.names)))
    if above := _table_row_above(header, widths):
        raise BadInput(
            f"there is no column {key} in line {above}, and line {header.line} looks like data",
            remedy=f"--key names the column of the keys; if line {header.line} is the header, delete the "
            "lines above it",
        )
    check_decoded(" ".join(header.names))
    if twice := [name for name, count in Counter(header.names).items() if name and count > 1]:
        raise BadInput(f"line {header.line}: duplicate column {', '.join(sorted(twice)):.80}")
    return header


def _column_name(cell: str) -> str:
    """Return the name in a cell of the header.

    The CSV reader has removed the enclosing quotes, unless a space precedes them, as in `key, "name"`.
    Any other quote is a part of the name."""
    if quoted := _QUOTED_AFTER_SPACE.fullmatch(cell):
        return quoted[1].replace('""', '"')
    return cell.strip()


def _table_row_above(header: _Header, widths: dict[str, dict[int, int]]) -> int:
    """The first line above the header that is too wide for a title, or 0. `widths` has, by delimiter and
    line, the position of the last cell that is not empty."""
    for delimiter, rows in widths.items():
        width = rows.get(header.line, 0)
        if width > 1 or delimiter == header.delimiter:
            for line, other in rows.items():
                if line < header.line and other >= width:
                    return line
    return 0


def _cells(text: TextIO, header: _Header) -> Iterator[tuple[int, dict[str, str], str]]:
    """(line, non-empty cells by column, error) of each row after the header. "" is an unnamed first
    column."""
    width = len(header.names)
    for line, cells, invalid in _rows(text, header.delimiter, header):
        if line <= header.line:
            continue
        error = invalid
        pairs = list(zip_longest(header.names, cells, fillvalue=""))
        stray = next((n for n, (name, cell) in enumerate(pairs, 1) if cell and not name and n > 1), 0)
        if not error and (len(cells) < width or stray > width):
            error = f"this row has {len(cells)} cells, and the header {width}"
        elif stray:
            error = f"column {stray} has a value but no name in the header"
        yield line, {} if error else {name: cell for name, cell in pairs if cell}, error


def _survey(text: TextIO, header: _Header, reading: Reading) -> dict[str, _Column]:
    columns = {name: _Column() for name in header.names}
    untyped = {header.key, EXPIRES_COLUMN, *reading.text}
    for line, cells, _ in _cells(text, header):
        for name, cell in cells.items():
            column = columns[name]
            if not name:
                column.has_data = True
                continue
            if not reading.raw and is_escaped(cell, name == header.key):
                column.escaped = column.escaped or _Cell(line, cell)
                column.escaped_count += 1
            if name not in untyped and not (column.text and column.has_data):
                _classify(column, _Cell(line, cell), header, reading.decimal)
    return columns


def _classify(column: _Column, cell: _Cell, header: _Header, decimal: str | None) -> None:
    if not decimal and (
        _COMMA.fullmatch(cell.text) or (header.delimiter == ";" and _POINT.fullmatch(cell.text))
    ):
        column.ambiguous = column.ambiguous or cell
        return
    if cell.text.strip() in _NOT_FINITE:  # also words, so they are no evidence of numbers
        column.not_finite = column.not_finite or cell
        return
    try:
        value = _parse(cell.text, decimal)
    except BadInput:
        column.text = column.text or cell
        if column.fraction is None and _FRACTION.fullmatch(cell.text.strip()):
            column.fraction = cell
        return
    column.has_data = True
    if type(value) is int and abs(value) >= 10**_DIGITS_MAX:
        column.long_integer = column.long_integer or cell
    if column.lossy is None and type(value) in (int, float):
        written = _number_text(cell.text.strip(), decimal)
        if written != repr(value) and Decimal(written).as_tuple() != Decimal(repr(value)).as_tuple():
            column.lossy = cell


def _records(text: TextIO, header: _Header, reading: Reading, as_text: set[str]) -> Iterator[Record]:
    is_plain = {*header.names} - {"", EXPIRES_COLUMN} == {header.key, "value"}

    def unescaped(cell: str) -> str:
        return cell[1:] if not reading.raw and is_escaped(cell) else cell

    for line, cells, error in _cells(text, header):
        try:
            if error:
                raise BadInput(error)
            check_decoded(header.delimiter.join(cells.values()))
            cells.pop("", None)
            key = cells.pop(header.key, "")
            key = checked_name(
                key[1:] if not reading.raw and is_escaped(key, True) else key.strip(), header.key
            )
            seconds = _seconds(cells.pop(EXPIRES_COLUMN, ""), reading.decimal)
            fields = {
                name: unescaped(cell) if name in as_text else _parse(cell, reading.decimal)
                for name, cell in cells.items()
            }
        except BadInput as refused:
            yield Record(line, error=str(refused))
        else:
            yield Record(line, reading.table, key, fields.get("value") if is_plain else fields, seconds)


def _seconds(cell: str, decimal: str | None) -> object:
    """The number in a cell of EXPIRES_COLUMN; its text if it has none, which the import then refuses."""
    try:
        return _parse(cell, decimal) if cell else None
    except BadInput:
        return cell


def _parse(cell: str, decimal: str | None) -> Any:
    """The number, boolean, list or map in a cell; BadInput if it is text."""
    cell = cell.strip()
    if cell.startswith(("[", "{")):
        return values.parse(cell.encode(errors="surrogateescape"))
    if cell.lower() in _TRUTH:
        return _TRUTH[cell.lower()]
    if cell in _NOT_FINITE:
        return values.plain(float(cell))
    cell = _number_text(cell, decimal) if len(cell) <= _NUMBER_CHARS_MAX else ""
    if _NUMBER.fullmatch(cell) and _is_kept(number := values.parse(cell.encode()), cell):
        return number
    raise BadInput("this is text")


def _is_kept(number: float, written: str) -> bool:
    """Whether a row can hold the number without losing digits that mean something."""
    if isinstance(number, int):
        return number in _INTEGERS
    if sum(map(str.isdigit, written)) <= _DIGITS_MAX or Decimal(repr(number)) == Decimal(written):
        return True
    digits = len(re.sub(r"[eE].*|\D", "", written).strip("0"))
    return Decimal(f"{number:.{digits - 1}e}") == Decimal(written)


def _number_text(cell: str, decimal: str | None) -> str:
    """The cell with a decimal point and without thousands separators; "" if it does not fit `decimal`."""
    if not decimal:
        return cell
    if not _GROUPS[decimal].fullmatch(cell):
        return ""
    return re.sub(r"[^-+\d,.eE]" + (r"|\." if decimal == "," else "|,"), "", cell).replace(",", ".")
