"""Finds the header row and the delimiter of a CSV file to import.

The user names only the column with the keys. The header is the first row that has this name, and the
delimiter is the one that splits that row into the most columns.

Titles may precede the header. But if an earlier row is as wide as the match, the match is taken for a data
row with a cell that happens to equal the column's name, and the file is refused.
"""

import re
from collections import Counter
from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple, TextIO, cast

from neumann.errors import BadInput
from neumann.offline.tools.csv_rows import Header, split_rows
from neumann.offline.tools.import_records import FileOptions, check_decoded, is_escaped

UNNAMED = "unnamed"
"""The name for a first column that has none. pandas and R write their row labels into such a column."""

_QUOTED_AFTER_SPACE = re.compile(r'\s+"((?:[^"]|"")*+)"\s*')
_DELIMITERS = ",;\t|"
_TITLE_ROWS_MAX = 20
"""How far down the header may be: a title or empty rows may precede it."""


class _Trial(NamedTuple):
    """The result of reading the first rows with one delimiter.

    Attributes:
        header: The first row with the key column, if there is one. Reading stops there.
        widths: For each line number, the position of the row's last cell that is not blank.
        widest_names: The names in the row with the most cells, to show if no header is found.
        error: The first syntax error, or "".
    """

    header: Header | None
    widths: dict[int, int]
    widest_names: list[str]
    error: str


def find_header(text: TextIO, reading: FileOptions) -> Header:
    """Return the header of the file. Raises BadInput if it has none, or if its names are invalid."""
    key = reading.key or "key"
    trials = {delimiter: _try_delimiter(text, delimiter, key, raw=reading.raw) for delimiter in _DELIMITERS}
    candidates = [trial.header for trial in trials.values() if trial.header is not None]
    if not candidates:
        raise _no_key_column_error(key, list(trials.values()))

    header = min(candidates, key=lambda candidate: (candidate.line, -len(candidate.names)))
    if line_above := _table_row_above(header, trials):
        raise BadInput(
            f"there is no column {key} in line {line_above}, and line {header.line} looks like data",
            remedy=f"--key names the column of the keys; if line {header.line} is the header, delete the "
            "lines above it",
        )

    check_decoded(" ".join(header.names))
    duplicates = [name for name, count in Counter(header.names).items() if name and count > 1]
    if duplicates:
        raise BadInput(f"line {header.line}: duplicate column {', '.join(sorted(duplicates)):.80}")
    return header


def _try_delimiter(text: TextIO, delimiter: str, key: str, *, raw: bool) -> _Trial:
    """Split the first rows at `delimiter`, and look for one that has the column `key`."""
    header = None
    widths: dict[int, int] = {}
    widest_names: list[str] = []
    first_error = ""
    for line, last_line, cells, error in islice(_first_rows(text, delimiter), _TITLE_ROWS_MAX):
        names, escaped_count = _column_names(cells, raw=raw)
        widths[line] = max((position for position, cell in enumerate(cells, 1) if cell.strip()), default=0)
        widest_names = max(widest_names, names, key=len)
        first_error = first_error or error

        has_row_labels = names[:1] == [""] and UNNAMED not in names
        if has_row_labels:
            names = [UNNAMED, *names[1:]]
        if key_column := _matching_name(names, key):
            has_spaces = len(cells) > 1 and all(cell.startswith(" ") for cell in cells[1:])
            header = Header(
                delimiter, has_spaces, line, last_line, names, key_column, escaped_count, has_row_labels
            )
            break
    return _Trial(header, widths, widest_names, first_error)


def _first_rows(text: TextIO, delimiter: str) -> Iterator[tuple[int, int, list[str], str]]:
    """Yield each row as `split_rows` does, and its syntax error or "".

    A title need not be valid CSV. So a line that begins an invalid row counts as a row without cells.
    """
    first_line = 1
    while True:
        try:
            for line, last_line, cells in split_rows(text, delimiter, first_line):
                yield line, last_line, cells, ""
            return
        except BadInput as error:
            line = cast(int, error.detail["line"])
            yield line, line, [], error.message
            first_line = line + 1


def _column_names(cells: list[str], *, raw: bool) -> tuple[list[str], int]:
    """Read a row as column names. Return them, and how many had the spreadsheet escape removed."""
    names = [_unquoted(cell) for cell in cells]
    escaped_count = 0 if raw else sum(map(is_escaped, names))
    if escaped_count:
        names = [name[1:] if is_escaped(name) else name for name in names]
    return names, escaped_count


def _unquoted(cell: str) -> str:
    """Return the name in a cell of the header.

    The CSV reader has removed the enclosing quotes, unless a space precedes them, as in `key, "name"`.
    Any other quote is a part of the name.
    """
    if quoted := _QUOTED_AFTER_SPACE.fullmatch(cell):
        return quoted[1].replace('""', '"')
    return cell.strip()


def _matching_name(names: list[str], key: str) -> str | None:
    """Return `key` if it is among the names, or else the first name that differs from it only in case."""
    if key in names:
        return key
    return next((name for name in names if name.casefold() == key.casefold()), None)


def _table_row_above(header: Header, trials: dict[str, _Trial]) -> int | None:
    """Return the number of a line above the header that is too wide for a title, if there is one."""
    for delimiter, trial in trials.items():
        header_width = trial.widths.get(header.line, 0)
        if delimiter != header.delimiter and header_width <= 1:
            continue  # This delimiter does not split the header's line.
        for line, width in trial.widths.items():
            if line < header.line and width >= header_width:
                return line
    return None


def _no_key_column_error(key: str, trials: list[_Trial]) -> BadInput:
    """Build an error that lists the columns that the file seems to have, or else its first syntax error."""
    names = max((trial.widest_names for trial in trials), key=len)
    error = next((trial.error for trial in trials if trial.error), "")
    remedy = "--key names the column of the keys"
    if names[:1] == [""]:
        remedy += f"; the first column has no name: --key {UNNAMED} uses it"
    if any(len(trial.widths) == _TITLE_ROWS_MAX for trial in trials):
        remedy += f"; if the header is not among the first {_TITLE_ROWS_MAX} rows, delete the lines above it"
    return BadInput(f"there is no column {key}: {', '.join(names) or error:.80}", remedy=remedy)
