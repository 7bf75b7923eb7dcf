"""Infers the types of a CSV file's columns, and tells the user about doubtful ones.

This is the first of the import's two passes (see import_csv.py). A column is text if any of its cells is: one
01234 makes all postal codes text. Otherwise its cells are parsed as numbers, booleans, lists or maps.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from decimal import Decimal
from typing import NamedTuple, TextIO

from neumann.errors import BadInput
from neumann.offline.tools import csv_values
from neumann.offline.tools.csv_header import UNNAMED
from neumann.offline.tools.csv_rows import Header, data_rows
from neumann.offline.tools.import_records import EXPIRES_COLUMN, Notice, Notify, Reading, is_escaped

_ADVICE_RAW = "--raw keeps the apostrophe"
_ADVICE_MISSING_VALUE = (
    'if that means a missing value, leave such cells empty (in R: write.csv(..., na="")), '
    "and import again with --overwrite"
)
_ADVICE_FRACTION = (
    "begin such fractions with a digit, as in 0.5 or -0.5, and import again with --overwrite; "
    "or use CAST(... AS REAL) in SQL"
)


class _Cell(NamedTuple):
    line: int
    text: str


@dataclass
class _Column:
    """The evidence about one column. It keeps the first cell of each kind, to quote it in messages.

    Attributes:
        text: A cell that can only be text.
        ambiguous: A number whose value depends on the locale, such as 3,5.
        fraction: A number that stays text because of its form, such as .097.
        lossy: A number whose digits change when it is parsed, such as 1.10.
        long_integer: An integer so long that it may be meant as text.
        not_finite: A word such as nan or inf.
        escaped: A cell with the spreadsheet escape (see import_records.py). `escaped_count` counts them.
        has_values: Whether a cell is clearly not text. In an unnamed first column, any cell counts.
    """

    text: _Cell | None = None
    ambiguous: _Cell | None = None
    fraction: _Cell | None = None
    lossy: _Cell | None = None
    long_integer: _Cell | None = None
    not_finite: _Cell | None = None
    escaped: _Cell | None = None
    escaped_count: int = 0
    has_values: bool = False


def find_text_columns(text: TextIO, header: Header, reading: Reading, notify: Notify) -> set[str]:
    """Read the whole file, report doubtful columns, and return the names of those that stay text.

    Raises BadInput if the numbers in a column depend on a decimal mark that the user has not named.
    """
    columns = _survey_columns(text, header, reading)
    for name, column in columns.items():
        if column.text is None and column.ambiguous is not None:
            line, cell = column.ambiguous
            raise BadInput(
                f"line {line}, {name}: the value of {cell} depends on the locale",
                remedy=f"give --decimal , or --decimal . or, if it is text, --text {shlex.quote(name)}",
                detail={"line": line, "column": name},
            )

    for notice in _header_notices(header, columns):
        notify(notice)
    for name, column in columns.items():
        for notice in _column_notices(name, column, reading.decimal):
            notify(notice)

    inferred = {name for name, column in columns.items() if column.text is not None}
    return inferred | set(reading.text)


def _survey_columns(text: TextIO, header: Header, reading: Reading) -> dict[str, _Column]:
    """Collect the evidence about each column from all valid rows."""
    columns = {name: _Column() for name in header.names}
    has_fixed_type = {header.key, EXPIRES_COLUMN, *reading.text}
    for line, cells, _ in data_rows(text, header):
        for name, cell in cells.items():
            column = columns[name]
            if not name:  # An unnamed first column is not imported, and needs no type.
                column.has_values = True
                continue

            if not reading.raw and is_escaped(cell, is_key=name == header.key):
                column.escaped = column.escaped or _Cell(line, cell)
                column.escaped_count += 1

            is_known_as_mixed = column.text is not None and column.has_values
            if name not in has_fixed_type and not is_known_as_mixed:
                _add_evidence(column, _Cell(line, cell), header.delimiter, reading.decimal)
    return columns


def _add_evidence(column: _Column, cell: _Cell, delimiter: str, decimal: str | None) -> None:
    """Classify one cell, and record it in `column` if it is the first of its kind."""
    is_ambiguous = not decimal and (
        csv_values.LOCALE_DEPENDENT.fullmatch(cell.text)
        or (delimiter == ";" and csv_values.POINT_BEFORE_THREE_DIGITS.fullmatch(cell.text))
    )
    if is_ambiguous:
        column.ambiguous = column.ambiguous or cell
        return

    stripped = cell.text.strip()
    if stripped in csv_values.NOT_FINITE:  # These are also words, so they are no evidence of numbers.
        column.not_finite = column.not_finite or cell
        return

    try:
        value = csv_values.parse_cell(cell.text, decimal)
    except BadInput:
        column.text = column.text or cell
        if column.fraction is None and csv_values.LOOSE_FRACTION.fullmatch(stripped):
            column.fraction = cell
        return

    column.has_values = True
    if type(value) is int and abs(value) >= 10**csv_values.DIGITS_MAX:
        column.long_integer = column.long_integer or cell
    if column.lossy is None and type(value) in (int, float):
        written = csv_values.normalize_number(stripped, decimal)
        # Unlike the decimals themselves, their tuples tell 1.10 from 1.1.
        if written != repr(value) and Decimal(written).as_tuple() != Decimal(repr(value)).as_tuple():
            column.lossy = cell


def _header_notices(header: Header, columns: dict[str, _Column]) -> Iterator[Notice]:
    if header.line > 1:
        yield Notice("note", header.line, "this line is the header")
    if header.escaped_count:
        message = f"unescaped {header.escaped_count} of the column names; {_ADVICE_RAW}"
        yield Notice("warning", header.line, message)
    if "" in columns and columns[""].has_values:
        message = f"the first column has no name and is not imported; name it, or give --key {UNNAMED}"
        yield Notice("warning", header.line, message)


def _column_notices(name: str, column: _Column, decimal: str | None) -> Iterator[Notice]:
    if column.escaped is not None:
        line, cell = column.escaped
        message = f"unescaped {cell[:40]} to {cell[1:40]}, {column.escaped_count:,} in column {name}"
        yield Notice("warning", line, f"{message}; {_ADVICE_RAW}")

    if column.text is None:
        yield from _number_warnings(name, column, decimal)
    elif column.has_values or column.ambiguous or column.fraction:
        # The user may expect numbers here, so name the cell that makes the column text.
        line, cell = column.text
        message = f"column {name} is text, not numbers, because of {cell!r:.40}"
        if _may_mean_missing(cell):
            message += f"; {_ADVICE_MISSING_VALUE}"
        elif column.text == column.fraction:
            message += f"; {_ADVICE_FRACTION}"
        yield Notice("note", line, message)


def _number_warnings(name: str, column: _Column, decimal: str | None) -> Iterator[Notice]:
    """Yield a warning if a column that is read as numbers may be meant as text."""
    doubtful = column.long_integer
    if doubtful is None and not column.has_values:
        doubtful = column.not_finite

    if column.lossy is not None:
        line, cell = column.lossy
        concern = f"so {cell} becomes {csv_values.parse_cell(cell, decimal)}"
    elif doubtful is not None:
        line, cell = doubtful
        concern = f"but {cell} may be text"
    else:
        return

    advice = f"--text {shlex.quote(name)} keeps it as written"
    yield Notice("warning", line, f"column {name} is read as numbers, {concern}; {advice}")


def _may_mean_missing(cell: str) -> bool:
    """Return whether a cell may stand for a missing number.

    Programs and people write NA, #N/A, NULL, a dash and much else for that, but no digit.
    """
    return not any(map(str.isdigit, cell))
