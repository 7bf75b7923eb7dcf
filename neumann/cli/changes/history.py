"""The history command, which shows who changed what in a period of the archived log.

A writer is a named program that writes, and a run is one execution of it. The arguments select a view:
    The list of writers, without a table or --writer.
    A summary that groups similar changes, with a table or --writer.
    Each single change, if a key or --format json is given as well.

window.py reads the log, and history_text.py renders the first two views.
"""

import json
from collections.abc import Iterable
from functools import partial
from typing import Any

import click

from neumann.cli import output
from neumann.cli.call import Call, subcommand
from neumann.cli.changes.diff import print_lines
from neumann.cli.changes.history_text import list_text, summary_text
from neumann.cli.changes.text import bounds_text, describe
from neumann.cli.changes.window import Window, filter_options, window_options
from neumann.cli.row_keys import key_json_option, key_of
from neumann.errors import BadInput
from neumann.format.naming import exact_selector
from neumann.format.times import time_text
from neumann.offline.changes.field_groups import VALUES_LISTED
from neumann.offline.changes.history import history as read_changes
from neumann.offline.changes.selection import RowSelection
from neumann.offline.changes.summary import GROUPS_LISTED, summarize
from neumann.offline.changes.writer_list import LINES_LISTED, list_writers, run_json


@subcommand("history")
@click.argument("table", required=False)
@click.argument("key", required=False)
@key_json_option
@window_options
@filter_options
@click.option(
    "--field",
    "fields",
    multiple=True,
    metavar="NAME",
    help="Only updates that changed this top-level field, summarized by program and new value.",
)
@click.option(
    "--limit",
    type=click.IntRange(1),
    metavar="N",
    help=f"Fold the writers into N lines (default: {LINES_LISTED}), or list the N largest groups "
    f"(default: {GROUPS_LISTED}), or with --field N values of each program (default: {VALUES_LISTED}).",
)
def history(
    call: Call,
    *,
    table: str | None,
    key: str | None,
    key_json: str | None,
    fields: tuple[str, ...],
    limit: int | None,
    **window_fields: Any,
) -> None:
    """Show who wrote to which tables, what they changed, or each change of one row.

    Alone, this lists the writers of the last day, and counts their attempts. NAME:N is one run of a program,
    unnamed:N is a session without a known name, and unnamed:0 has the writes without a session. An HTTP
    client that sent no name is http/PRODUCT@WHO. --writer unnamed selects those clients and unnamed:0.

    With TABLE or --writer, it groups the exact changes by writer, kind and changed fields, and splits a group
    where its rate changes sharply. Each line has the command that previews its undo, and bounds that you can
    give to history for more detail. A field is shown as total=0 if most sampled rows got that value.

    With --field, each program has a line for each value that it often gave to that field, a line for each
    period if its rate changed sharply, and a last one with all its changes of the field, unless the values
    cover them. Their commands put back only that field.

    With KEY, it lists each change from the oldest restorable state on. To undo a change at index N, revert
    from N-1 to N.

    A running store uploads its log first. --format json prints a line for each run of the list, and otherwise
    for each change, oldest first, as diff does. Its kind may also be expired or restored.
    """
    if len(fields) > 1:
        raise BadInput("history takes one --field", remedy="run the command once for each field")

    window = Window(**window_fields, field=fields[0] if fields else None)
    if key is not None or key_json is not None:
        key = key_of(key, key_json)
    selection = RowSelection(None if table is None else [table], key=key)

    if table is None and not window.writers:
        _print_writers(call, window, limit or LINES_LISTED)
    elif key is None and not call.as_json:
        _print_summary(call, window, selection, limit)
    else:
        _print_changes(call, window, selection)


def _print_writers(call: Call, window: Window, limit: int) -> None:
    if window.is_filtered or window.field is not None:
        raise BadInput(
            "the list of writers has no --field, --where, --only or --changed",
            remedy="add a table or --writer",
        )

    listing = window.read(call, RowSelection(None), list_writers)
    _warn(listing.warnings)
    if call.as_json:
        for writer, attempts in listing.runs.items():
            output.write(json.dumps(run_json(str(writer), attempts)))
    else:
        output.write(list_text(listing, limit))


def _print_summary(call: Call, window: Window, selection: RowSelection, limit: int | None) -> None:
    summary = window.read(call, selection, partial(summarize, limit=limit))
    _warn(summary.warnings)

    # The user has chosen a timeline either with --timeline, or with --to INDEX@TIMELINE.
    names_timeline = bool(window.timeline) or window.until == str(summary.until)
    has_both_bounds = window.since is not None and window.until is not None
    output.write(summary_text(summary, names_timeline=names_timeline, has_both_bounds=has_both_bounds))


def _print_changes(call: Call, window: Window, selection: RowSelection) -> None:
    with window.read(call, selection, read_changes) as changes:
        _warn(changes.warnings)
        if call.as_json:
            print_lines(changes)
            return
        rows = [
            (
                change.index,
                time_text(change.time_ns),
                change.kind,
                exact_selector(change.writer or "-"),
                describe(change),
            )
            for change in changes
        ]

    columns = "index", "time", "change", "writer", "details"
    table = output.table(columns, rows) if rows else "no change was found"
    output.write(f"{bounds_text(changes)}\n\n{table}")


def _warn(warnings: Iterable[str]) -> None:
    for warning in warnings:
        output.remark(f"warning: {warning}")
