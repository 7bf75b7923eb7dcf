"""The verb import: writes the rows of a file in batches. It can be interrupted and repeated without harm."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from typing import Any, BinaryIO

import click

from neumann.cli import output, settings
from neumann.cli.call import Call, verb
from neumann.cli.rows import many
from neumann.errors import BadInput, ConditionFailed, NeumannError
from neumann.format import command, limits, values
from neumann.transfer.records import Reading, Record, decoded, read

_BATCH_BYTES = 1024 * 1024
_LARGEST = command.Limits(limits.KEY_BYTES_MAX, limits.VALUE_BYTES_MAX, limits.BATCH_ROWS_MAX)
"""The node may have lower limits, and refuses a row itself then."""


@verb("import")
@click.argument("path", metavar="FILE")
@click.option("--if-absent", is_flag=True, help="Keep the rows that are there. This is the default.")
@click.option("--overwrite", is_flag=True, help="Replace the rows that are there.")
@click.option("--dry-run", is_flag=True, help="Read and check the whole file, and write nothing.")
@click.option(
    "--batch",
    type=click.IntRange(1, limits.BATCH_ROWS_MAX),
    default=1000,
    metavar="N",
    help="Rows in a batch.",
)
@click.option("--table", default="", metavar="TABLE", help="Write to this table. CSV needs it.")
@click.option("--key", default="", metavar="NAME", help="The field or column with the keys. CSV: key.")
@click.option("--text", multiple=True, metavar="COLUMN", help="CSV: this column is text, and no number.")
@click.option("--decimal", type=click.Choice([",", "."]), help="CSV: the decimal mark.")
@click.option("--encoding", default="", metavar="NAME", help="For a file that is not UTF-8 or UTF-16.")
def import_(
    call: Call, *, path: str, if_absent: bool, overwrite: bool, dry_run: bool, batch: int, **given: Any
) -> None:
    """Write the rows of FILE: JSON Lines from export, or CSV. FILE is - for the input.

    Prints a line for each row that is refused, writes all others, and exits 1 then. Rows that are there stay
    as they are, unless you say --overwrite. So you can interrupt it, and type it again. Rows that are written
    get a new revision and time.

    CSV has the keys in the column key, or in the one that --key names, and a field of the value in each other
    column. Empty cells are left out. A column is numbers only if each of its cells is one: 01234 makes it
    text. For lines like {"id": "a", "n": 1}, say --table and --key id.
    """
    if if_absent and overwrite:
        raise BadInput("--if-absent and --overwrite exclude each other", remedy="give one")
    work = _Import(call, path, overwrite, dry_run, batch)
    with _opened(path) as file, output.progress("importing", quiet=call.quiet, in_bytes=True) as advance:
        size = os.fstat(file.fileno()).st_size
        with _explained(call, path, work), decoded(file, given.pop("encoding")) as text:
            records, notes = read(text, Reading(**given))
            for note in notes:
                call.note(f"{path}: {note}")
            for record in records:
                work.add(record)
                if advance is not None:
                    advance(file.tell(), size)
            work.flush()
    if not work.written + work.kept + work.refused:
        raise BadInput(f"{path} has no rows", remedy="look at where it comes from")
    done = {"written": work.written, "kept": work.kept, "refused": work.refused, "dry_run": dry_run}
    call.show(done, work.text)
    if work.refused:
        raise NeumannError(
            f"{many.count(work.refused)} of {path} refused", remedy="mend these lines, and import it again"
        )


class _Import:
    """Collects rows into batches, writes them, and counts."""

    def __init__(self, call: Call, path: str, overwrite: bool, dry_run: bool, batch_rows: int) -> None:
        self.written = self.kept = self.refused = 0
        self._call, self._path = call, path
        self._overwrite, self._dry_run = overwrite, dry_run
        self._batch_rows = batch_rows
        self._ops: dict[tuple[str, str], many.Op] = {}
        self._lines: dict[tuple[str, str], int] = {}
        self._bytes = 0

    def add(self, record: Record) -> None:
        """Take one more row; writes a batch if it is full."""
        line, table, key, value, error = record
        try:
            if error:
                raise BadInput(error)
            command.check_names(table, key, _LARGEST)
            size = len(values.from_json(value))
            if size > limits.VALUE_BYTES_MAX:
                raise BadInput(f"a value of {size} bytes; the limit is {limits.VALUE_BYTES_MAX}")
        except BadInput as refused:
            self._refuse(line, refused)
            return
        if (table, key) in self._ops or len(self._ops) == self._batch_rows or self._bytes > _BATCH_BYTES:
            self.flush()  # of two rows with one key, the later one comes later
        row = {"table": table, "key": key, "value": value}
        self._ops[table, key] = {"put": row if self._overwrite else {**row, "if_absent": True}}
        self._lines[table, key] = line
        self._bytes += size

    def flush(self) -> None:
        """Write what was collected."""
        if self._ops and not self._overwrite and not self._dry_run:
            self._leave_out_present()
        refused = [] if self._dry_run else many.write(self._call, list(self._ops.values()))
        self.written += len(self._ops) - len(refused)
        for op, error in refused:
            if isinstance(error, ConditionFailed):
                self.kept += 1
            else:
                self._refuse(self._lines[op["put"]["table"], op["put"]["key"]], error)
        self._ops, self._lines, self._bytes = {}, {}, 0

    def _leave_out_present(self) -> None:
        """Drop rows that one look at the table shows. An export is sorted, so these are nearly all that are
        there. The condition finds the others, which takes longer."""
        table, start = min(self._ops)
        for row in next(many.pages(self._call, table, start=start)):
            if self._ops.pop((table, row["key"]), None) is not None:
                self.kept += 1

    def text(self) -> str:
        """The result for a person."""
        if self._dry_run:
            return f"{many.count(self.written)} can be imported, {self.refused:,} not; nothing was written"
        kept = f", {self.kept:,} already there" if self.kept else ""
        return f"{many.count(self.written)} written{kept}"

    def _refuse(self, line: int, error: NeumannError) -> None:
        self.refused += 1
        said = {"file": self._path, "line": line, "error": str(error)}
        text = json.dumps(said, ensure_ascii=False)
        output.remark(text if self._call.as_json else f"{self._path}, line {line}: {error}")


@contextlib.contextmanager
def _opened(path: str) -> Iterator[BinaryIO]:
    """The file, or a copy of the input: it is read twice."""
    if path != "-":
        with open(settings.absolute(path), "rb") as file:
            yield file
        return
    with tempfile.TemporaryFile() as copy:
        shutil.copyfileobj(sys.stdin.buffer, copy)
        copy.seek(0)
        yield copy


@contextlib.contextmanager
def _explained(call: Call, path: str, work: _Import) -> Iterator[None]:
    """Errors name the file. If one comes in the middle, a note says how much is written."""
    try:
        yield
    except UnicodeError as error:
        raise BadInput(f"{path} can't be decoded: {error}", remedy="save it as UTF-8") from error
    except BadInput as error:
        raise BadInput(f"{path}: {error.message}", remedy=error.remedy) from error
    except (NeumannError, KeyboardInterrupt):
        call.note(f"{path}: {many.count(work.written)} written; type it again for the others")
        raise
