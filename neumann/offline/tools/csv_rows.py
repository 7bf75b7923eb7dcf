"""Splits CSV text into rows of cells, and continues after an invalid row.

The `csv` module does the parsing. A quoted cell can span lines, so one unclosed quote makes it swallow the
rows that follow. This module keeps the lines of the current row, and parses the swallowed ones again.
"""

from __future__ import annotations

import csv
import re
from collections import deque
from collections.abc import Iterator
from itertools import zip_longest
from typing import NamedTuple, TextIO

from neumann.offline.tools.import_records import ROW_CHARS_MAX, TOO_LONG, lines_of

_BACKSLASH_ESCAPE = re.compile(r'\\[\\"]')


class Header(NamedTuple):
    """The header row of a file, and the dialect that it shows. csv_header.py finds it.

    Attributes:
        has_spaces: Whether a space follows each delimiter, as in `key, name`.
        line: The line number of the header, counted from 1.
        names: The names of the columns, with "" for a column that has none.
        key: The name of the column with the keys.
        escaped_count: How many names had the spreadsheet escape (see import_records.py).
    """

    delimiter: str
    has_spaces: bool
    line: int
    names: list[str]
    key: str
    escaped_count: int


def data_rows(text: TextIO, header: Header) -> Iterator[tuple[int, dict[str, str], str]]:
    """Yield (line number, non-empty cells by column name, error) for each row after the header.

    An invalid row has an error and no cells. Only the first column may have values without a name, which
    appear under "".
    """
    width = len(header.names)
    for line, cells, syntax_error in split_rows(text, header.delimiter, header):
        if line <= header.line:
            continue

        pairs = list(zip_longest(header.names, cells, fillvalue=""))
        # The number of the first column that has a value but no name, apart from column 1; or 0.
        stray_column = next((n for n, (name, cell) in enumerate(pairs, 1) if cell and not name and n > 1), 0)
        if syntax_error:
            yield line, {}, syntax_error
        elif len(cells) < width or stray_column > width:
            yield line, {}, f"this row has {len(cells)} cells, and the header {width}"
        elif stray_column:
            yield line, {}, f"column {stray_column} has a value but no name in the header"
        else:
            yield line, {name: cell for name, cell in pairs if cell}, ""


def split_rows(
    text: TextIO, delimiter: str, header: Header | None = None
) -> Iterator[tuple[int, list[str], str]]:
    """Yield (line number, cells, error) for each row that is not blank, from the start of the file.

    An invalid row has an error and no cells. `header` is None during the search for the header.
    """
    lines = _RewindableLines(text)
    has_spaces = header is not None and header.has_spaces
    line = 1
    reader = None
    while True:
        if reader is None:
            reader = csv.reader(lines, delimiter=delimiter, skipinitialspace=has_spaces, strict=True)
        try:
            cells = _next_row(reader)
            line_count = len(lines.current_row)
            error = ""
        except csv.Error as invalid:
            # Refuse only the first line, because an unclosed quote has swallowed the following rows.
            # A new reader parses those again.
            cells = []
            line_count = 1
            error = f"invalid CSV: {invalid}"
            reader = None
        if cells is None:
            return

        # A malformed row may escape its quotes with a backslash, as MySQL does. Refuse all its lines
        # together, or a line from inside a cell could become a row.
        if header is not None and line > header.line and not _fits_header(cells, header):
            escaped_line_count = _count_lines_with_backslash_escapes(lines, header)
            if escaped_line_count > line_count:
                cells = []
                line_count = escaped_line_count
                error = f'invalid CSV up to line {line + line_count - 1}: escape a quote as "", not as \\"'

        if error or any(cell.strip() for cell in cells):
            yield line, cells, error
        lines.resume_after(line_count)
        line += line_count


class _RewindableLines:
    """Feeds lines to a CSV reader, and can take back those of the current row."""

    def __init__(self, text: TextIO) -> None:
        self.current_row: list[str] = []  # The lines that were yielded since the last `resume_after`.
        self._unread = lines_of(text)
        self._taken_back = deque[str]()

    def __iter__(self) -> Iterator[str]:
        row_chars = 0
        while True:
            line = self._taken_back.popleft() if self._taken_back else next(self._unread, "")
            if not line:
                return

            if not self.current_row:
                row_chars = 0
            row_chars += len(line)
            self.current_row.append(line)
            if row_chars > ROW_CHARS_MAX:
                raise csv.Error(TOO_LONG)
            yield line

    def resume_after(self, line_count: int) -> None:
        """End the current row after its first `line_count` lines. Any further lines are yielded again."""
        self._taken_back.extendleft(reversed(self.current_row))
        self.current_row.clear()
        for _ in range(line_count):
            self._taken_back.popleft()


def _fits_header(cells: list[str], header: Header) -> bool:
    """Return whether the row has a cell for each column, and only empty cells beyond them."""
    width = len(header.names)
    return len(cells) >= width and not any(cells[width:])


def _count_lines_with_backslash_escapes(lines: _RewindableLines, header: Header) -> int:
    """Parse the current row again as if a backslash escaped a quote, and return how many lines it spans.

    Returns 0 if the row has no such escape, or is invalid that way too.
    """
    if not any('\\"' in line for line in lines.current_row):
        return 0

    lines.resume_after(0)
    masked = (_BACKSLASH_ESCAPE.sub("_", line) for line in lines)
    reader = csv.reader(masked, delimiter=header.delimiter, skipinitialspace=header.has_spaces, strict=True)
    try:
        cells = _next_row(reader) or []
    except csv.Error:
        return 0
    return len(lines.current_row) if _fits_header(cells, header) else 0


def _next_row(reader: Iterator[list[str]]) -> list[str] | None:
    """Read a row whose cells may be as long as ROW_CHARS_MAX. Return None at the end of the file."""
    previous_limit = csv.field_size_limit(ROW_CHARS_MAX)
    try:
        return next(reader, None)
    finally:
        csv.field_size_limit(previous_limit)  # The limit is a setting of the whole process.
