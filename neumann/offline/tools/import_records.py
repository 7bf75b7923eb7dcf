"""What the readers of JSON Lines and CSV share: options, records, bounded lines and the spreadsheet
escape."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, TextIO

from neumann.errors import BadInput
from neumann.format.limits import HTTP_BODY_BYTES_MAX, VALUE_LIMIT_TEXT

EXPIRES_COLUMN = "$expires_in"
"""The CSV column with a row's remaining seconds. The `$` keeps it apart from a field named expires_in."""
ROW_CHARS_MAX = HTTP_BODY_BYTES_MAX
"""No longer row fits in a request."""
TOO_LONG = f"the row is longer than {ROW_CHARS_MAX:,} characters, and {VALUE_LIMIT_TEXT}"

_FORMULA = ("=", "+", "-", "@", "\t", "\r", "'")
"""A spreadsheet may evaluate a cell that starts with one of these. The last one is the escape itself."""
_ESCAPED = tuple(f"'{start}" for start in _FORMULA)
_UNDECODED = re.compile("[\udc80-\udcff]")


@dataclass(frozen=True)
class Reading:
    """How to read a file.

    `key` names the field or column with the keys. Without it, CSV has them in the column `key`, and JSON
    Lines are as export writes them. `text` lists CSV columns that stay text, `decimal` is "," or ".", and
    `raw` turns off the spreadsheet escape.
    """

    table: str = ""
    key: str = ""
    text: Sequence[str] = ()
    decimal: str | None = None
    encoding: str = ""
    raw: bool = False


class Record(NamedTuple):
    """One row that starts on `line`. If it is invalid, `error` says why and the other fields are empty."""

    line: int
    table: str = ""
    key: str = ""
    value: Any = None
    expires_in: Any = None
    error: str = ""


class Notice(NamedTuple):
    """Something to tell the user about a line: a refused row (error), information that the import does not
    keep (warning), or how the file was interpreted (note)."""

    level: Literal["error", "warning", "note"]
    line: int
    message: str


Notify = Callable[[Notice], object]


def escape(text: str) -> str:
    """Prefix an apostrophe where a spreadsheet would otherwise evaluate the text."""
    return f"'{text}" if text.startswith(_FORMULA) else text


def escape_key(key: str) -> str:
    """The same for a key. Import trims unescaped keys, so one with surrounding spaces is escaped too."""
    return escape(key) if key == key.strip() else f"'{key}"


def is_escaped(cell: str, is_key: bool = False) -> bool:
    """Whether `escape`, or `escape_key`, could have added the first character."""
    return cell.startswith(_ESCAPED) or (is_key and cell.startswith("'") and cell[1:] != cell[1:].strip())


def lines_of(text: TextIO) -> Iterator[str]:
    """The lines from the start of the file. One that is too long is cut to ROW_CHARS_MAX + 1 characters."""
    text.seek(0)
    while line := text.readline(ROW_CHARS_MAX + 1):
        rest = line
        while len(rest) > ROW_CHARS_MAX and not rest.endswith(("\n", "\r")):
            rest = text.readline(ROW_CHARS_MAX + 1)
        yield line


def check_decoded(text: str) -> None:
    """BadInput if the text has bytes that could not be decoded."""
    if _UNDECODED.search(text):
        shown = _UNDECODED.sub("?", text.strip()[:60])
        raise BadInput(f"{shown} is not UTF-8", remedy="--encoding names the encoding, such as cp1252")


def name_of(value: object, what: str) -> str:
    """A table name or key; BadInput unless it is non-empty text."""
    if not isinstance(value, str) or not value:
        raise BadInput(f"{what} is {json.dumps(value, ensure_ascii=False):.40}", remedy="it must be text")
    return value
