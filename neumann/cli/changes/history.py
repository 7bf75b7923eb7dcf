"""The history command: the summary of a table, or each change of one row."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import click

from neumann.cli import output
from neumann.cli.call import Call, subcommand
from neumann.cli.changes.diff import print_lines
from neumann.cli.changes.text import bounds_text, describe, typical
from neumann.cli.changes.window import Window, filter_options, window_options
from neumann.cli.row_keys import key_json_option, key_of, key_text
from neumann.client.undo.fields import shortened
from neumann.format.times import time_text
from neumann.offline.changes.filters import condition_text
from neumann.offline.changes.summary import GROUPS_LISTED, Group, TableSummary

_FIELDS_LISTED = 4
_BATCH_ROWS_MIN = 5
_DETAIL_CHARACTERS = 60
_ADVICE = """\
For more detail, add a line's bounds to this command. To preview its undo, give them and --table to revert.
For deletes or inserts, add --only deleted or --only inserted. For updates, add --field FIELD, and also
--where FIELD=VALUE if the line shows one. --field also selects the updates of other lines with that field."""


@subcommand("history")
@click.argument("table")
@click.argument("key", required=False)
@key_json_option
@window_options
@filter_options
@click.option(
    "--limit",
    type=click.IntRange(1),
    default=GROUPS_LISTED,
    metavar="N",
    help=f"List the N largest groups of a table. Default: {GROUPS_LISTED}.",
)
def history(
    call: Call, *, table: str, key: str | None, key_json: str | None, limit: int, **given: Any
) -> None:
    """Show what happened to a table and when, or each change of one row.

    Without KEY, this summarizes the last day. It groups the changes by kind and changed fields, splits a
    group where its rate changes sharply, and lists the largest groups with their exact bounds. A field is
    shown as total=0 if most sampled rows got that value; otherwise the line has an example. Give a line's
    bounds to history for more detail, down to single entries, or to revert to undo it.

    With KEY, it lists each change from the oldest restorable state on. To undo a change at index N, revert
    from N-1 to N.

    A running store uploads its log first. --format json prints every change, oldest first, in the same lines
    as diff does. Their kind may also be expired or restored.
    """
    window = Window(**given)
    key = None if key is None and key_json is None else key_of(key, key_json)
    if key is None and not call.as_json:
        output.write(_summary_text(window.summary(call, table, limit)))
        return
    with window.history(call, table, key) as changes:
        if call.as_json:
            print_lines(changes)
            return
        rows = [(one.index, time_text(one.time_ns), one.kind, describe(one)) for one in changes]
    text = output.table(("index", "time", "change", "details"), rows) if rows else "no change was found"
    output.write(f"{bounds_text(changes)}\n\n{text}")


def _summary_text(summary: TableSummary) -> str:
    if not summary.changes:
        return f"{bounds_text(summary)}\n\nno change was found"
    groups = summary.groups
    rows = [
        (*_times(group), group.changes, f"--from {group.since} --to {group.until}", _change_text(group))
        for group in groups
    ]
    lines = [bounds_text(summary), "", output.table(("first", "last", "rows", "bounds", "change"), rows)]
    if summary.omitted_groups:
        changes = summary.changes - sum(group.changes for group in groups)
        lines.append(
            f"... and smaller groups ({summary.omitted_groups:,}) with {changes:,} of the changes; "
            "--limit N lists more"
        )
    used = [bucket for bucket in summary.buckets if bucket.counts]
    since, until = min(bucket.since for bucket in used), max(bucket.until for bucket in used)
    total = f"Changes in all: {summary.changes:,}, after index {since} and up to index {until}."
    return "\n".join([*lines, "", total, _ADVICE])


def _times(group: Group) -> tuple[str, str]:
    """The last time has no date if it is that of the first."""
    first, last = time_text(group.first_ns, 0), time_text(group.last_ns, 0)
    day, _, clock = last.partition("T")
    return first, clock if first.startswith(day) else last


def _change_text(group: Group) -> str:
    sample = typical(group.samples) if group.samples else None
    if sample and group.changes == 1:
        text = f"{group.kind} {key_text(sample.key)}: {shortened(describe(sample), _DETAIL_CHARACTERS)}"
    elif sample and group.kind == "updated" and not group.fields:
        text = (
            f"updated, such as row {key_text(sample.key)}: {shortened(describe(sample), _DETAIL_CHARACTERS)}"
        )
    else:
        names = [condition_text(one, group.usual[one]) if one in group.usual else one for one in group.fields]
        text = f"{group.kind} {_listed(names)}".rstrip()
        if group.changes >= _BATCH_ROWS_MIN * group.entries and group.kind != "restored":
            text += f" (in {group.entries:,} batches)" if group.entries > 1 else " (in one batch)"
        if sample and group.fields and not group.usual:
            example = describe(sample)
            if len(group.fields) == 1:
                example = example.removeprefix(f"{group.fields[0]}: ")
            text += f", such as {shortened(example, _DETAIL_CHARACTERS)}"
    if group.other_tables and group.kind != "expired":
        text += f"; also wrote {_listed(group.other_tables)}"
    return text


def _listed(names: Sequence[str]) -> str:
    more = len(names) - _FIELDS_LISTED
    return ", ".join(names[:_FIELDS_LISTED]) + (f" and {more:,} more" if more > 0 else "")
