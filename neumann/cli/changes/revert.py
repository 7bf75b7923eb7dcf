"""The revert command."""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from itertools import islice
from typing import Any

import click

from neumann.cli import output, settings
from neumann.cli.call import Call, subcommand
from neumann.cli.changes.command_line import this_command
from neumann.cli.changes.diff import counted
from neumann.cli.changes.text import Summary, bounds_text, row_name
from neumann.cli.changes.window import Window, selection_options, window_options
from neumann.cli.connecting import connect, connect_option
from neumann.cli.rows.node_rows import count
from neumann.client.undo.revert import Action, Revert
from neumann.client.undo.row_change import RowChange
from neumann.errors import BadInput, ConditionFailed, NeumannError, OutcomeUnknown, StorageFailed
from neumann.format.times import time_text
from neumann.offline.changes.lines import change_line, read_changes
from neumann.offline.tools.streams import journal
from neumann.progress import no_progress
from neumann.sync.transport import finish

_KINDS = {
    Action.PUT: "restore",
    Action.DELETE: "delete",
    Action.EXPIRE: "delete",
    Action.NONE: "unchanged",
    Action.CONFLICT: "conflict",
}
_REMARKS = {
    Action.EXPIRE: "its earlier value has expired by now",
    Action.NONE: "already as it was, or expired by now",
    Action.CONFLICT: "written again later",
}
_SELECTION = ("since", "until", "timeline", "repo", "key_option", "tables", "prefix", "skip_conflicts")


@subcommand("revert")
@window_options
@selection_options
@click.option("--input", "path", metavar="FILE", help="Revert these JSON Lines of diff; - is standard input.")
@click.option("--confirm", is_flag=True, help="Write. Without it, this is a preview.")
@click.option("--skip-conflicts", is_flag=True, help="Keep rows with later writes, and revert the others.")
@click.option(
    "--undo-file", metavar="FILE", help="Save the revert's changes here. Default: revert-TIME.jsonl."
)
@connect_option
def revert(
    call: Call,
    *,
    tables: tuple[str, ...],
    prefix: str,
    limit: int,
    path: str | None,
    confirm: bool,
    skip_conflicts: bool,
    undo_file: str | None,
    addresses: str | None,
    **given: Any,
) -> None:
    """Undo the changes between two points in time, and keep all later writes. The store keeps running.

    Without --confirm this is a preview, which ends with the command to run. Every selected change is undone,
    good ones too. To choose single rows, run diff --output, delete lines, and give the file to --input.

    A row that was written again after --to is a conflict, and is never overwritten. With a conflict, the
    command writes nothing and exits 9, unless you give --skip-conflicts.

    A revert that fits one batch is atomic. If a larger one stops, run it again with the same absolute bounds.
    It saves its own changes in a new file with mode 0600. Give that to --input to undo the revert.
    """
    window = Window(**given)
    if path is not None and (window.since is not None or window.until is not None or window.timeline):
        raise BadInput("--input excludes --from, --to and --timeline", remedy="give the file or the bounds")
    if path is None and window.since is None:
        raise BadInput("no changes are selected", remedy='give --from "15 minutes ago", or --input FILE')
    if call.admin is None and call.config is None and call.node_dir is None:
        call = replace(call, admin=call.node.url)  # The node on the default port must upload its log too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ExitStack() as stack:
        store = stack.enter_context(connect(call, addresses))
        work = Revert(store.transport, lambda start: finish(start()), skip_conflicts)
        run = _Run(call, work, limit)
        changes: Iterable[RowChange]
        if path is None:
            changes = stack.enter_context(window.diff(call, tables, prefix))
            run.bounds = {"since": str(changes.since), "until": str(changes.until)}
            if not call.as_json:
                output.write(bounds_text(changes))
        else:
            changes = _from_file(path, tables, prefix)
        stack.enter_context(work.spooled(counted(changes, quiet=call.quiet)))
        run.check()
        if confirm:
            stamp = time_text(time.time_ns(), 6).replace(":", "")
            run.write(settings.absolute(undo_file or f"revert-{stamp}.jsonl"))
        else:
            run.preview(skip_conflicts)


def _from_file(path: str, tables: tuple[str, ...], prefix: str) -> Iterator[RowChange]:
    with ExitStack() as stack:
        file = sys.stdin.buffer if path == "-" else stack.enter_context(open(settings.absolute(path), "rb"))
        for change in read_changes(file, path):
            if (not tables or change.table in tables) and change.key.startswith(prefix):
                yield change


class _Run:
    """Presents the steps of one revert. `bounds` has the absolute form of --from and --to."""

    def __init__(self, call: Call, work: Revert, limit: int) -> None:
        self.bounds: dict[str, str] = {}
        self._call = call
        self._work = work
        self._limit = limit
        self._summary = Summary(list(dict.fromkeys(_KINDS.values())), limit)
        self._checked = 0
        self._rewritten = 0

    def check(self) -> None:
        def observe(change: RowChange, action: Action) -> None:
            self._summary.add(_inverse(change), _KINDS[action], _REMARKS.get(action, ""))
            self._checked += 1
            if change.writes > 1:
                self._rewritten += 1
            if advance is not None:
                advance(self._checked, self._work.selected)

        with output.progress("checking", quiet=self._call.quiet) as advance:
            self._work.check(observe)

    def preview(self, skip_conflicts: bool) -> None:
        work = self._work
        command = this_command(**self.bounds, confirm=True)
        lines = ["", self._summary.text(), "", *self._conflict_lines()]
        lines.append("This is a preview; nothing was written.")
        if work.planned:
            lines.append("A revert undoes every selected change, including good writes inside the window.")
            if self._rewritten:
                lines.append(f"{count(self._rewritten)} had more than one write; history shows each.")
            if work.conflict_count and not skip_conflicts:
                lines.append("A conflict stops the whole revert, unless you add --skip-conflicts.")
            lines.append(f"To revert {count(work.planned)}, run:\n  {command}")
        self._show({"confirmed": False, "command": command}, lines)

    def write(self, undo_path: str) -> None:
        work = self._work
        with journal(undo_path) as append, output.progress("reverting", quiet=self._call.quiet) as advance:
            try:
                work.write(advance or no_progress, lambda changes: append(map(change_line, changes)))
            except KeyboardInterrupt:
                interrupted = OutcomeUnknown(f"interrupted; {work.how_far(is_in_doubt=True)}")
                raise self._stopped(interrupted, undo_path) from None
            except OSError as error:
                problem = f"{undo_path} lacks the last batch: {error.strerror}"
                failure = StorageFailed(f"{problem}; {work.how_far(is_in_doubt=False)}")
                raise self._stopped(failure, undo_path) from error
            except NeumannError as error:
                raise self._stopped(error, undo_path) from error
        lines = [*self._conflict_lines(), f"{count(work.reverted)} reverted"]
        if work.reverted:
            undo = this_command(**dict.fromkeys(_SELECTION), path=undo_path, undo_file=None)
            lines.append(f"To undo this revert, run:\n  {undo}")
        self._show({"confirmed": True, "undo_file": undo_path if work.reverted else None}, lines)

    def _stopped(self, error: NeumannError, undo_path: str) -> NeumannError:
        """Add the command that continues. Relative bounds would select other changes by then."""
        if isinstance(error, ConditionFailed):
            command = this_command(**self.bounds, undo_file=None, skip_conflicts=True)
            remedy = f"a preview lists the conflicts; to revert only the other rows, run {command}"
        else:
            command = this_command(**self.bounds, undo_file=None)
            remedy = "; ".join(filter(None, (error.remedy, f"to continue, run {command}")))
        detail = {**error.detail, "reverted": self._work.reverted, "command": command}
        if os.path.getsize(undo_path):
            detail["undo_file"] = undo_path
            remedy = f"{undo_path} has the changes so far; {remedy}"
        return type(error)(error.message, remedy=remedy, detail=detail)

    def _conflict_lines(self) -> list[str]:
        total = self._work.conflict_count
        if not total:
            return []
        names = [f"  {row_name(change)}" for change in islice(self._work.conflicts(), self._limit)]
        if total > len(names):
            names.append(f"  ... and {total - len(names):,} more; --format json lists all")
        return [f"Conflicts, which keep their later writes ({total:,}):", *names]

    def _show(self, fields: dict[str, object], lines: list[str]) -> None:
        conflicts = self._work.conflicts() if self._call.as_json else ()
        body = {
            **fields,
            "from": self.bounds.get("since"),
            "to": self.bounds.get("until"),
            "tables": self._summary.counts,
            "written_more_than_once": self._rewritten,
            "planned": self._work.planned,
            "reverted": self._work.reverted,
            "conflicts": [{"table": change.table, "key": change.key} for change in conflicts],
        }
        self._call.show(body, lambda: "\n".join(lines))


def _inverse(change: RowChange) -> RowChange:
    return change._replace(
        before=change.after,
        after=change.before,
        before_expires_ns=change.after_expires_ns,
        after_expires_ns=change.before_expires_ns,
    )
