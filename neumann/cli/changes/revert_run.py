"""Presents one revert: its preview, its result, and how to continue after an error."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from functools import cached_property
from itertools import islice

from neumann.cli import output
from neumann.cli.call import Call
from neumann.cli.changes.command_line import this_command
from neumann.cli.changes.text import Patterns, Summary, pattern_of, row_name
from neumann.cli.changes.undo_file import UndoFile
from neumann.cli.row_keys import key_text
from neumann.cli.rows.node_rows import count
from neumann.client.undo.change import Change
from neumann.client.undo.fields import changed_fields
from neumann.client.undo.revert import Revert
from neumann.client.undo.revert_batch import Step
from neumann.client.undo.revert_rules import Action
from neumann.client.undo.source import SplitTransactions, TransientRows
from neumann.errors import ConditionFailed, NeumannError, OutcomeUnknown, StorageFailed
from neumann.offline.changes.result import RowChanges
from neumann.offline.tools.journal import LineJournal, open_journal
from neumann.progress import no_progress

_KINDS = {
    Action.PUT: "restore",
    Action.REVIVE: "restore",
    Action.DELETE: "delete",
    Action.EXPIRE: "delete",
    Action.NONE: "unchanged",
    Action.CONFLICT: "conflict",
    Action.REWRITTEN: "conflict",
    Action.OLDER: "conflict",
}
_REMARKS = {
    Action.EXPIRE: "its earlier value has expired by now",
    Action.NONE: "already as it was, or expired by now",
    Action.CONFLICT: "written again later",
    Action.REWRITTEN: "written again later, with the same value",
    Action.OLDER: "an older change, followed by a write that is not selected",
}
_SELECTION = (
    *("since", "until", "timeline", "repo", "key_option", "limit"),
    *("tables", "prefix", "prefix_json", "where", "only", "encoding", "skip_conflicts", "by_value"),
)
"""The options that an undo leaves out. It keeps --field, so that it keeps later writes to other fields."""


def _remark(step: Step, action: Action) -> str:
    if action is Action.CONFLICT and step.current is None:
        return "deleted later, or expired"
    return _REMARKS.get(action, "")


class RevertRun:
    """`source` is None for the changes of a file. With `is_stopped`, the command has opened the store."""

    def __init__(self, call: Call, work: Revert, limit: int, *, is_stopped: bool) -> None:
        self.source: RowChanges | None = None
        self._call = call
        self._work = work
        self._limit = limit
        self._is_stopped = is_stopped
        self._summary = Summary(list(dict.fromkeys(_KINDS.values())), limit)
        self._checked = 0
        self._counts: Counter[str] = Counter()
        self._patterns: defaultdict[str, Patterns] = defaultdict(Patterns)
        self._field_sets: defaultdict[str, Patterns] = defaultdict(Patterns)

    @property
    def _bounds(self) -> dict[str, str]:
        """The absolute form of --from and --to."""
        return {"since": str(self.source.since), "until": str(self.source.until)} if self.source else {}

    @property
    def _transient(self) -> dict[str, TransientRows]:
        return self.source.transient if self.source else {}

    @cached_property
    def _splits(self) -> SplitTransactions | None:
        """Read it only when the conflicts are complete."""
        return self._work.splits(self.source) if self.source else None

    def count_fields(self, change: Change) -> None:
        """Note all fields of an update that --field has selected. A good update often changes that field
        together with another one, such as a total and its discount."""
        if change.kind == "updated" and change.writes == 1:  # A diff merges unrelated writes.
            names = changed_fields(change.before.value, change.after.value)
            self._field_sets[change.table].add(", ".join(names))

    def check(self, *, compare_updates: bool) -> None:
        """`compare_updates` looks for good updates among the bad ones, which decodes every row."""

        def observe(step: Step, action: Action) -> None:
            change = step.change
            if self._checked < self._limit:
                shown = step.own_change(0, 0).public("")._replace(writes=change.writes)
                self._summary.add(shown, _KINDS[action], _remark(step, action))
            else:
                self._summary.counts[change.table][_KINDS[action]] += 1
            self._checked += 1
            if change.writes > 1:
                self._counts["written_more_than_once"] += 1
            if action is Action.REVIVE:
                self._counts["expired"] += 1
            if action is Action.CONFLICT and step.current is None:
                self._counts["deleted_later"] += 1
            if compare_updates and action is Action.PUT and step.current is not None:
                self._patterns[change.table].add(pattern_of(step.own_change(0, 0).public("")))
            if advance is not None:
                advance(self._checked, self._work.selected)

        with output.progress("checking", quiet=self._call.quiet) as advance:
            self._work.check(observe)

    def preview(self) -> None:
        work = self._work
        # --limit only shortens the list, but beside --confirm it would seem to limit the revert.
        command = this_command(**self._bounds, limit=None, confirm=True)
        lines = ["", self._summary.text(), "", *self._conflict_lines(), *self._warnings()]
        if self.source is None and work.planned:
            lines.append("A file does not show whether its changes are only a part of their transactions.")
        lines.append("This is a preview; nothing was written.")
        is_blocked = work.conflict_count and not work.rules.skip_conflicts
        if is_blocked:
            lines.append("A conflict stops the whole revert, unless you add --skip-conflicts.")
        if work.planned:
            lines.append("A revert undoes every selected change, including good writes inside the window.")
            action = "add --skip-conflicts to this command" if is_blocked else "run"
            if any(self._mixed_warnings()):
                lines.append("Go on only if every group of updates in the warning above is a bad one.")
            lines.append(f"To revert {count(work.planned)}, {action}:\n  {command}")
        self._show({"confirmed": False, "command": command}, lines)

    def write(self, undo_path: str) -> None:
        work = self._work
        with (
            open_journal(undo_path) as journal,
            output.progress("reverting", quiet=self._call.quiet) as advance,
        ):
            try:
                work.write(advance or no_progress, UndoFile(journal))
            except KeyboardInterrupt:
                interrupted = OutcomeUnknown(f"interrupted; {work.how_far(is_in_doubt=True)}")
                raise self._stopped(interrupted, journal) from None
            except OSError as error:
                problem = f"cannot write {undo_path}: {error.strerror}"
                failure = StorageFailed(f"{problem}; {work.how_far(is_in_doubt=False)}")
                raise self._stopped(failure, journal) from error
            except NeumannError as error:
                raise self._stopped(error, journal) from error
        lines = [*self._conflict_lines(), *self._warnings(), f"{count(work.reverted)} reverted"]
        if work.reverted and self._is_stopped:
            lines.append("The store is stopped, so its next start uploads this revert to the repository.")
        if work.reverted:
            undo = this_command(**dict.fromkeys(_SELECTION), path=undo_path, undo_file=None)
            lines.append(f"To undo this revert, run:\n  {undo}")
        self._show({"confirmed": True, "undo_file": undo_path if work.reverted else None}, lines)

    def _stopped(self, error: NeumannError, journal: LineJournal) -> NeumannError:
        """Add the command that continues. Relative bounds would select other changes by then."""
        if isinstance(error, ConditionFailed):
            command = this_command(**self._bounds, undo_file=None, skip_conflicts=True)
            causes = ("a preview lists the conflicts", self._by_value_hint())
            remedy = "; ".join(filter(None, (*causes, f"to revert only the other rows, run {command}")))
        else:
            command = this_command(**self._bounds, undo_file=None)
            remedy = "; ".join(filter(None, (error.remedy, f"to continue, run {command}")))
        detail = {**error.detail, "reverted": self._work.reverted, "command": command}
        if not journal.is_empty:
            detail["undo_file"] = journal.path
            files = f" and {journal.pending_path} have" if journal.is_pending else " has"
            remedy = f"{journal.path}{files} the changes so far; {remedy}"
        return type(error)(error.message, remedy=remedy, detail=detail)

    def _by_value_hint(self) -> str:
        rows = self._work.same_value_count
        return f"--by-value accepts {count(rows)} written again with the same value" if rows else ""

    def _conflict_lines(self) -> list[str]:
        total = self._work.conflict_count
        if not total:
            return []
        names = [f"  {row_name(change)}" for change in islice(self._work.conflicts(), self._limit)]
        if total > len(names):
            names.append(f"  ... and {total - len(names):,} more; --format json lists all")
        if deleted := self._counts["deleted_later"]:
            names.append(f"Of these, {count(deleted)} had been deleted or had expired.")
        if hint := self._by_value_hint():
            names.append(f"{hint}, as after an undone revert.")
        return [f"Conflicts, which keep their later writes ({total:,}):", *names]

    def _warnings(self) -> Iterator[str]:
        """Yield what this revert leaves behind, and what it may undo wrongly."""
        work = self._work
        for table, transient in self._transient.items():
            yield self._transient_warning(table, transient)
        if self._splits is not None and self._splits.entries:
            yield self._splits_warning(self._splits)
        yield from self._mixed_warnings()
        if work.unaltered_fields:
            names = output.one_line(", ".join(sorted(work.unaltered_fields)))
            yield f"Warning: no selected update altered these top-level fields: {names}"
        if work.left_alone:
            kinds = " and ".join(f"{rows:,} {kind}" for kind, rows in sorted(work.left_alone.items()))
            yield f"--field leaves inserts and deletes alone: {kinds}."
        if work.written_repeatedly:
            yield (
                f"Warning: {count(work.written_repeatedly)} had more than one write, and all are undone."
                " If some were good, put back only the damaged fields with --field."
            )
        if expired := self._counts["expired"]:
            yield (
                f"Warning: this restores {count(expired)} whose expiry time has passed."
                " A client may have deleted some of them before that time."
            )

    def _mixed_warnings(self) -> Iterator[str]:
        for table in self._summary.counts:
            if self._field_sets[table].are_mixed:
                yield self._mixed_warning(table, "They changed", self._field_sets[table])
            elif self._patterns[table].are_mixed:
                yield self._mixed_warning(table, "This puts back", self._patterns[table])

    def _mixed_warning(self, table: str, heading: str, patterns: Patterns) -> str:
        if self.source is None:
            advice = "delete their lines from the file."
        else:
            command = this_command(**dict.fromkeys(_SELECTION), path="bad.jsonl")
            advice = f"save only the bad lines of history --format json in bad.jsonl, and run:\n  {command}"
        return (
            f"Warning: the updates of {output.one_line(table)} are not all alike, so some may be good ones."
            f' {heading}:\n{patterns.text()}\nThe guide "Undo a mistake" has a script that selects updates.'
            f"\nTo keep good updates, {advice}"
        )

    def _transient_warning(self, table: str, transient: TransientRows) -> str:
        assert self.source is not None
        timeline = self.source.until.timeline
        command = this_command(
            since=f"{transient.since}@{timeline}",
            until=f"{transient.until}@{timeline}",
            tables=table,
            only="deleted",
            confirm=None,
            undo_file=None,
        )
        return (
            f"Warning: this does not bring back {count(transient.rows)} of {output.one_line(table)}, created"
            f" and deleted inside the window, such as {', '.join(map(key_text, transient.keys))}."
            f"\nTo preview the revert of those deletes, run:\n  {command}"
        )

    def _splits_warning(self, splits: SplitTransactions) -> str:
        what = (
            "1 transaction or batch" if splits.entries == 1 else f"{splits.entries:,} transactions or batches"
        )
        condition = "with its conflicts skipped, " if self._work.conflict_count else ""
        tables = ", ".join(
            f"{output.one_line(table)} ({writes:,})" for table, writes in splits.tables.items()
        )
        indexes = ", ".join(map(str, splits.indexes)) + (
            ", ..." if splits.entries > len(splits.indexes) else ""
        )
        return (
            f"Warning: {condition}this undoes only a part of {what} (index {indexes})."
            f" It leaves their other writes in: {tables}."
            "\nIf those rows belong together, such as both sides of a transfer, select all of them, or repair"
            " them with a compensating transaction."
        )

    def _show(self, fields: dict[str, object], lines: list[str]) -> None:
        work = self._work
        conflicts = work.conflicts() if self._call.as_json else ()
        body = {
            **fields,
            "from": self._bounds.get("since"),
            "to": self._bounds.get("until"),
            "tables": self._summary.counts,
            "written_more_than_once": self._counts["written_more_than_once"],
            "restored_after_expiry": self._counts["expired"],
            "left_alone": work.left_alone,
            "planned": work.planned,
            "reverted": work.reverted,
            "conflicts": [{"table": change.table, "key": change.key} for change in conflicts],
            "same_value_conflicts": work.same_value_count,
            "created_and_deleted": {table: transient.rows for table, transient in self._transient.items()},
            "split_transactions": self._splits and self._splits._asdict(),
            "warnings": list(self._warnings()),
        }
        self._call.show(body, lambda: "\n".join(lines))
