"""The commands that show changes: diff and history."""

from __future__ import annotations

import io
import sys
from collections.abc import Iterable, Iterator
from contextlib import nullcontext
from typing import Any

import click

from neumann.cli import output, settings
from neumann.cli.call import Call, subcommand
from neumann.cli.changes.text import Summary, bounds_text, describe, kind_of
from neumann.cli.changes.window import Window, selection_options, window_options
from neumann.cli.row_keys import key_json_option, key_of
from neumann.client.undo.row_change import RowChange
from neumann.format.times import time_text
from neumann.offline.changes.lines import change_line
from neumann.offline.tools.streams import private_output


@subcommand("diff")
@window_options
@selection_options
@click.option("--output", "path", metavar="FILE", help="Write JSON Lines to FILE, for revert --input.")
def diff(
    call: Call, *, tables: tuple[str, ...], prefix: str, limit: int, path: str | None, **window: Any
) -> None:
    """Show the rows that differ between two points in time, with the changed fields.

    The states come from the repository. A running store uploads its log first. This needs disk space in
    TMPDIR for the log since the last backup, and for the changes.

    --format json prints every change as a line with table, key, before, after, writes, index, time,
    cluster_id and before_postponed_ns. Both before and after are null, or have value, revision, time and
    expires. Values have the same form as in export.
    """
    summary = Summary(("inserted", "updated", "deleted"), limit)
    with (
        private_output(settings.absolute(path)) if path is not None else nullcontext() as file,
        Window(**window).diff(call, tables, prefix) as changes,
    ):
        if call.as_json and file is None:
            _print_lines(counted(changes, quiet=call.quiet or sys.stdout.isatty()))
            return
        for change in counted(changes, quiet=call.quiet):
            summary.add(change, kind_of(change))
            if file is not None:
                file.write(change_line(change) + "\n")
    body = {"from": str(changes.since), "to": str(changes.until), "tables": summary.counts, "file": path}
    call.show(body, lambda: f"{bounds_text(changes)}\n\n{summary.text()}")


@subcommand("history")
@click.argument("table")
@click.argument("key", required=False)
@key_json_option
@window_options
def history(call: Call, *, table: str, key: str | None, key_json: str | None, **window: Any) -> None:
    """Show each change of one row, oldest first.

    Without --from, it starts at the oldest restorable state. A running store uploads its log first.
    --format json prints the same lines as diff does. To undo a change at index N, revert from N-1 to N.
    """
    with Window(**window).history(call, table, key_of(key, key_json)) as changes:
        if call.as_json:
            _print_lines(changes)
            return
        rows = [(one.index, time_text(one.time_ns), one.kind, describe(one)) for one in changes]
    text = output.table(("index", "time", "change", "details"), rows) if rows else "the row was not changed"
    output.write(f"{bounds_text(changes)}\n\n{text}")


def counted(changes: Iterable[RowChange], *, quiet: bool) -> Iterator[RowChange]:
    """Yield the changes, and show their number as progress."""
    with output.progress("reading changes", quiet=quiet) as advance:
        for number, change in enumerate(changes, 1):
            if advance is not None:
                advance(number, output.UNKNOWN)
            yield change


def _print_lines(changes: Iterable[RowChange]) -> None:
    if isinstance(sys.stdout, io.TextIOWrapper) and not sys.stdout.isatty():
        sys.stdout.reconfigure(encoding="utf-8")  # revert --input reads UTF-8, whatever the locale.
    for change in changes:
        output.write(change_line(change))
