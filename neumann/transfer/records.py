"""Reads the records of a file that a person or a program saved: JSON Lines or CSV, in UTF-8 or UTF-16.

A record that is wrong is an error of its own, with the line, and the others are read. What a CSV file leaves
open is decided for whole columns, before the first record: 01234 makes a column text, and one with 3,5 is an
error until somebody says whether that comma is a decimal one.
"""

from __future__ import annotations

import csv
import io
import json
import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice, zip_longest
from typing import Any, BinaryIO, NamedTuple, TextIO

from neumann.errors import BadInput
from neumann.format import values
from neumann.format.limits import VALUE_BYTES_MAX

_ENVELOPE = frozenset({"table", "key", "value", "revision", "time"})
_DELIMITERS = ",;\t|"
_TITLE_ROWS_MAX = 20
"""How far down the header of a CSV file may be: a title or empty rows may be above it."""
_UNDECODED = re.compile("[\udc80-\udcff]")

_NUMBER = re.compile(r"-?(0|[1-9]\d*)(\.\d+)?([eE][-+]\d+)?")
_DIGITS_MAX = 17
"""A float keeps no more. A longer number is text, as is 1e5, which may be an id."""
_TRUTH = {"true": True, "false": False}
_GROUPS = {
    ",": re.compile(r"[-+]?(\d+|\d{1,3}([.' \u00a0\u202f]\d{3})+)(,\d+)?"),
    ".": re.compile(r"[-+]?(\d+|\d{1,3}([,' \u00a0\u202f]\d{3})+)(\.\d+)?"),
}
"""Numbers with this decimal mark, with or without marks for thousands."""
_COMMA = re.compile(r"[-+]?\d[\d.,' \u00a0\u202f]*,\d+|[-+]?\d{1,3}(\.\d{3}){2,}")
"""3,5 or 1.234,56 or 1,234 or 1.234.567: a number, but which one depends on the country."""
_POINT = re.compile(r"[-+]?\d{1,3}\.\d{3}")
"""1.234, which is above a thousand in many files with semicolons."""


@dataclass(frozen=True)
class Reading:
    """How to read a file. `key` is the field that has the key; without it, CSV has it in `key`, and a line of
    JSON is as export writes it. `text` are the columns of CSV that stay text. `decimal` is "," or "."."""

    table: str = ""
    key: str = ""
    text: Sequence[str] = ()
    decimal: str | None = None


class Record(NamedTuple):
    """One row, from this line on. If it is wrong, `error` says why, and the rest is empty."""

    line: int
    table: str = ""
    key: str = ""
    value: Any = None
    error: str = ""


@contextmanager
def decoded(file: BinaryIO, encoding: str = "") -> Iterator[TextIO]:
    """The text of a file. A byte-order mark or the zero bytes of UTF-16 count more than `encoding`. What
    can't be decoded becomes surrogates, which make their record an error."""
    marked = json.detect_encoding(file.read(4))
    file.seek(0)
    try:
        used = encoding if encoding and marked == "utf-8" else marked
        text = io.TextIOWrapper(file, used, errors="surrogateescape", newline="")
    except LookupError as error:
        raise BadInput(f"{error}", remedy="one is cp1252, which Windows uses in Western Europe") from error
    try:
        yield text
    finally:
        text.detach()


def read(text: TextIO, reading: Reading) -> tuple[Iterator[Record], list[str]]:
    """The records, and notes on what was decided. BadInput if the file as a whole can't be read."""
    first = next((line.strip() for line in text if line.strip()), "{}")
    text.seek(0)
    if first.startswith("[") or first == "{":
        raise BadInput("this is JSON, but not one object a line", remedy="make lines of it: jq -c '.[]' FILE")
    is_json = first.startswith("{")
    if not reading.table and (reading.key or not is_json):
        raise BadInput("it names no table", remedy="give --table")
    if is_json:
        return _json_records(text, reading), []
    return _csv_records(text, reading)


def _check_decoded(text: str) -> None:
    if _UNDECODED.search(text):
        shown = _UNDECODED.sub("?", text.strip())
        raise BadInput(f"{shown:.60} is not UTF-8", remedy="--encoding names the encoding, such as cp1252")


def _with_key(line: int, fields: dict[str, Any], key: str, reading: Reading) -> Record:
    """The record of an object or a line that has its key in one of the fields."""
    if key not in fields:
        raise BadInput(f"there is no {key}")
    found = fields.pop(key)
    found = str(found) if type(found) is int else found
    return Record(line, reading.table, _text(found, key), fields)


def _text(value: object, what: str) -> str:
    if not isinstance(value, str) or not value:
        raise BadInput(f"{what} is {json.dumps(value, ensure_ascii=False):.40}", remedy="it has to be text")
    return value


# --- JSON Lines ----------------------------------------------------------------------------------


def _json_records(text: TextIO, reading: Reading) -> Iterator[Record]:
    for number, line in enumerate(text, 1):
        if line.strip():
            try:
                yield _json_record(number, line, reading)
            except BadInput as error:
                yield Record(number, error=str(error))


def _json_record(number: int, line: str, reading: Reading) -> Record:
    _check_decoded(line)
    try:
        found = values.parse(line.encode())
    except BadInput as error:
        raise BadInput(error.message.replace("the body is", "this is")) from error
    if not isinstance(found, dict):
        raise BadInput("this is no JSON object")
    if reading.key:
        return _with_key(number, found, reading.key, reading)
    if not {"key", "value"} <= found.keys() <= _ENVELOPE:
        raise BadInput(
            f"this is no line of export: it has {', '.join(found) or 'nothing':.60}",
            remedy="with --table and --key FIELD, all other fields are the value",
        )
    table = reading.table or _text(found.get("table"), "table")
    return Record(number, table, _text(found["key"], "key"), found["value"])


# --- CSV -----------------------------------------------------------------------------------------


class _Style(NamedTuple):
    """How a CSV file is written. `line` is that of its header, `key` the name of the column with the key."""

    delimiter: str
    has_spaces: bool
    line: int
    names: list[str]
    key: str


@dataclass
class _Column:
    """What was seen in a column: the first text, the first number that is not clear, and whether there is
    anything else."""

    text: tuple[int, str] | None = None
    unclear: tuple[int, str] | None = None
    has_data: bool = False


def _csv_records(text: TextIO, reading: Reading) -> tuple[Iterator[Record], list[str]]:
    csv.field_size_limit(VALUE_BYTES_MAX)
    style = _find_header(text, reading.key or "key")
    if unknown := set(reading.text) - set(style.names):
        raise BadInput(f"--text: there is no column {', '.join(sorted(unknown))}")
    columns = _read_columns(text, style, reading)
    notes = [f"the columns are in line {style.line}"] if style.line > 1 else []
    for name, column in columns.items():
        if column.text is None and column.unclear is not None:
            line, cell = column.unclear
            raise BadInput(
                f"line {line}, {name}: {cell} is another number in another country",
                remedy=f"say --decimal , or --decimal . or, if it is text, --text {shlex.quote(name)}",
            )
        if column.text is not None and (column.has_data or column.unclear):
            line, cell = column.text
            notes.append(f"{name} is text and no number, because of {cell!r:.40} in line {line}")
    is_text = {name for name, column in columns.items() if column.text is not None} | {*reading.text}
    return _records(text, style, reading, is_text), notes


def _rows(text: TextIO, delimiter: str, has_spaces: bool) -> Iterator[tuple[int, list[str], str]]:
    """(line, cells, error) of each row that is not empty."""

    def reader_behind(line: int) -> Any:
        text.seek(0)
        lines = islice(text, line, None)
        return csv.reader(lines, delimiter=delimiter, skipinitialspace=has_spaces, strict=True)

    begun, reader = 0, reader_behind(0)
    while True:
        line = begun + reader.line_num + 1
        try:
            cells = next(reader)
        except StopIteration:
            return
        except csv.Error as error:
            yield line, [], f"this is no CSV: {error}"
            if begun + reader.line_num > line:  # a quote without its end took the next rows too
                begun, reader = line, reader_behind(line)
            continue
        if any(cell.strip() for cell in cells):
            yield line, cells, ""


def _find_header(text: TextIO, key: str) -> _Style:
    """The first row with the column `key`, and the delimiter that makes it so."""
    found, columns = list[_Style](), list[str]()
    for delimiter in _DELIMITERS:
        for line, cells, _ in islice(_rows(text, delimiter, False), _TITLE_ROWS_MAX):
            names = [cell.strip().strip('"') for cell in cells]
            columns = names if len(names) > len(columns) else columns
            if same := [name for name in names if name == key] or [
                name for name in names if name.casefold() == key.casefold()
            ]:
                has_spaces = len(cells) > 1 and all(cell.startswith(" ") for cell in cells[1:])
                found.append(_Style(delimiter, has_spaces, line, names, same[0]))
                break
    if not found:
        raise BadInput(
            f"there is no column {key}: {', '.join(columns):.80}", remedy="--key names the column of the keys"
        )
    style = max(found, key=lambda one: len(one.names))
    _check_decoded(" ".join(style.names))
    if twice := {name for name in style.names if name and style.names.count(name) > 1}:
        raise BadInput(f"line {style.line}: the column {', '.join(sorted(twice))} is there twice")
    return style


def _cells(text: TextIO, style: _Style) -> Iterator[tuple[int, dict[str, str]]]:
    """The filled cells of each row behind the header, by their names; under "" is what is wrong."""
    for line, cells, damage in _rows(text, style.delimiter, style.has_spaces):
        if line <= style.line:
            continue
        named = dict(zip(style.names, cells, strict=False))
        nameless = [cell for name, cell in zip_longest(style.names, cells) if cell and not name]
        error = damage
        if not damage and (len(cells) < len(style.names) or nameless):
            error = f"this row has {len(cells)} cells, and the header {len(style.names)}"
        yield line, {"": error} if error else {name: cell for name, cell in named.items() if cell}


def _read_columns(text: TextIO, style: _Style, reading: Reading) -> dict[str, _Column]:
    """What is in each column that may have numbers."""
    columns = {name: _Column() for name in style.names if name not in ("", style.key, *reading.text)}
    for line, cells in _cells(text, style):
        for name, cell in cells.items():
            column = columns.get(name)
            if column is None or (column.text and column.has_data):
                continue
            if not reading.decimal and (
                _COMMA.fullmatch(cell) or (style.delimiter == ";" and _POINT.fullmatch(cell))
            ):
                column.unclear = column.unclear or (line, cell)
                continue
            try:
                _parse(cell, reading.decimal)
                column.has_data = True
            except BadInput:
                column.text = column.text or (line, cell)
    return columns


def _records(text: TextIO, style: _Style, reading: Reading, is_text: set[str]) -> Iterator[Record]:
    for line, cells in _cells(text, style):
        try:
            if error := cells.get(""):
                raise BadInput(error)
            _check_decoded(style.delimiter.join(cells.values()))
            fields = {
                name: cell if name in is_text else _parse(cell, reading.decimal)
                for name, cell in cells.items()
                if name != style.key
            }
            fields[style.key] = cells.get(style.key, "").strip()
            record = _with_key(line, fields, style.key, reading)
        except BadInput as error:
            yield Record(line, error=str(error))
            continue
        is_plain = {*style.names} == {style.key, "value"}
        yield record._replace(value=record.value.get("value")) if is_plain else record


def _parse(cell: str, decimal: str | None) -> Any:
    """The number, truth value, list or map in a cell; BadInput if it is text."""
    cell = cell.strip()
    if cell.startswith(("[", "{")):
        return values.parse(cell.encode(errors="surrogateescape"))
    if cell.lower() in _TRUTH:
        return _TRUTH[cell.lower()]
    if decimal and _GROUPS[decimal].fullmatch(cell):
        cell = re.sub(r"[^-+\d,.]" + (r"|\." if decimal == "," else "|,"), "", cell).replace(",", ".")
    elif decimal:
        cell = ""
    if not _NUMBER.fullmatch(cell) or sum(map(str.isdigit, cell)) > _DIGITS_MAX:
        raise BadInput("this is text")
    return values.parse(cell.encode())
