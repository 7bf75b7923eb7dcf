"""Collects what a revert does, and what it leaves undone.

`Revert` (revert.py) passes each change of its input to `RevertFindings.select`. It then checks the selected
changes against the current rows, and passes each decision to `RevertFindings.add`. The command prints the
report, and `Store.revert` logs its warnings, which report_warnings.py puts into words.
"""

import heapq
from collections import Counter, defaultdict
from collections.abc import Iterable
from itertools import chain

from neumann.client.undo.change import Change
from neumann.client.undo.conflicts import Conflict, Conflicts
from neumann.client.undo.decision import WRITES, Action, Decision, field_conflict
from neumann.client.undo.fields import changed_fields, differences, is_same, value_at
from neumann.client.undo.revert_batch import Step
from neumann.client.undo.revert_rules import Rules, altered_fields
from neumann.client.undo.source import ChangeSource, JobCounts, Kept, SplitTransactions
from neumann.client.undo.spool import SpooledList
from neumann.client.undo.updates import Updates
from neumann.format.command import unpack_value

OUTCOMES = {
    Action.PUT: "restore",
    Action.REVIVE: "restore",
    Action.DELETE: "delete",
    Action.EXPIRE: "delete",
    Action.NONE: "unchanged",
    Action.CONFLICT: "conflict",
    Action.REWRITTEN: "conflict",
    Action.OLDER: "conflict",
}
_FIELDS_COUNTED = 1000
"""How many fields of a table are counted by name. Map keys can be data, so there may be any number."""


class RevertFindings:
    """The findings of one revert. Only the thread that runs the revert changes them.

    Below, `fields` is the option that limits a revert to some top-level fields.

    Attributes:
        source: The diff or history, or None for a list or a file of changes.
        selected: The number of changes, without those that `fields` leaves out.
        left_alone: The number of inserts and deletes that `fields` leaves out, by kind.
        unaltered_fields: The `fields` that no update has altered.
        updates: Statistics of the selected updates, which show whether they are all alike.
        listed: The first decisions of the check.
        actions: The number of decisions, by action.
        tables: The number of decisions, by table and outcome. A partly merged row also counts as a conflict.
        written_more_than_once: The number of decisions whose change covers more than one write.
        loses_writes: The number of rows that lose several writes, of which some may be good ones.
        deleted_later: The number of conflicts whose rows are absent.
        changed_numbers: By table and field, how many of the damaged numbers others have changed since.
        planned: The number of rows that the check found to need a write.
        reverted: The number of rows that were written so far.
        splits: The transactions that are partly undone, or None without a `source`.
        jobs: The jobs that the selected writes added or finished, which only a `source` knows.
    """

    def __init__(self, rules: Rules, listed_max: int) -> None:
        self.rules = rules

        # Findings about the input.
        self.source: ChangeSource | None = None
        self.selected = 0
        self.left_alone: Counter[str] = Counter()
        self.unaltered_fields = set(rules.fields)
        self.updates = Updates(rules.fields)

        # Findings of the check and of the writes.
        self.listed: list[tuple[Step, Decision]] = []
        self.actions: Counter[Action] = Counter()
        self.tables: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self.written_more_than_once = 0
        self.loses_writes = 0
        self.deleted_later = 0
        self.changed_numbers: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self.conflicts = Conflicts()
        self.planned = 0
        self.reverted = 0
        self.splits: SplitTransactions | None = None
        self.jobs = JobCounts(Counter(), Counter())

        self._listed_max = listed_max
        self._left_out = SpooledList(list[Kept])

    def select(self, change: Change) -> bool:
        """Count a change of the input, and return whether the revert concerns it."""
        if self.rules.fields and not self._alters_a_field(change):
            kept = Kept(change.table, change.key, change.index, includes_older=change.writes > 1)
            self._left_out.extend([kept])
            return False

        self.selected += 1
        if change.is_update:
            self.updates.add(change)
        if self.rules.merge and not self.rules.fields:  # Only a diff hides single writes from a merge.
            self.loses_writes += change.writes > 1
        return True

    def add(self, step: Step, decision: Decision) -> None:
        """Count a decision of the check."""
        change, action = step.change, decision.action
        if len(self.listed) < self._listed_max:
            self.listed.append((step, decision))
        self.actions[action] += 1
        self.tables[change.table][OUTCOMES[action]] += 1
        self.written_more_than_once += change.writes > 1

        if action in WRITES:
            self.planned += 1
            if decision.fields:
                self.tables[change.table]["conflict"] += 1
            if not self.rules.fields and not self.rules.merge:
                self.loses_writes += change.writes > 1
        elif action is Action.CONFLICT and step.current is None:
            self.deleted_later += 1

        self.add_conflicts(step, decision)
        for name in self._changed_numbers(step, decision):
            _count_field(self.changed_numbers[change.table], name)

    def add_conflicts(self, step: Step, decision: Decision) -> None:
        """Record a decision if it is a conflict, of the row or of some fields."""
        if decision.is_conflict:
            self.conflicts.add(Conflict(step.change, decision.action, decision.fields))

    def count_jobs(self) -> None:
        """Set `jobs`. The job of a transaction counts even if its rows conflict, because it still runs."""
        if self.source is not None:
            self.jobs = self.source.jobs(self._left_out, with_separate=not self.rules.fields)

    def find_splits(self) -> None:
        """Set `splits`. Call this after all conflicts have been recorded."""
        if self.source is not None:
            conflicts = (
                Kept(
                    conflict.change.table,
                    conflict.change.key,
                    conflict.change.index,
                    is_partial=conflict.is_partial,
                )
                for conflict in self.conflicts
            )
            self.splits = self.source.splits(chain(self._left_out, conflicts))

    def same_value_conflicts(self) -> int:
        """Return the number of conflicts that `by_value` would accept."""
        return sum(conflict.action is Action.REWRITTEN for conflict in self.conflicts)

    def conflicts_by_field(self) -> dict[str, Counter[str]]:
        """Count the conflicts of a merge by table and field."""
        tables: defaultdict[str, Counter[str]] = defaultdict(Counter)
        for conflict in self.conflicts:
            for field in conflict.fields:
                _count_field(tables[conflict.change.table], field.name)
        return tables

    def rarest_conflicts(self, limit: int) -> list[Conflict]:
        """Return the conflicts of the rarest fields, with those fields first.

        Every later write conflicts in a field such as `updated_at`, which would bury the real conflicts."""
        counts = self.conflicts_by_field()
        whole_rows = Counter(conflict.change.table for conflict in self.conflicts if not conflict.fields)

        def with_rarest_first(conflict: Conflict) -> Conflict:
            fields = sorted(conflict.fields, key=lambda field: counts[conflict.change.table][field.name])
            return Conflict(conflict.change, conflict.action, tuple(fields))

        def frequency(conflict: Conflict) -> int:
            table = conflict.change.table
            return counts[table][conflict.fields[0].name] if conflict.fields else whole_rows[table]

        return heapq.nsmallest(limit, map(with_rarest_first, self.conflicts), key=frequency)

    def close(self) -> None:
        for spool in (self.updates, self.conflicts, self._left_out):
            spool.close()

    def _alters_a_field(self, change: Change) -> bool:
        """Return whether a change updates one of the `fields`, and record what it leaves unaffected."""
        if not change.is_update:
            self.left_alone["inserted" if change.before.packed is None else "deleted"] += 1
            return False
        altered = altered_fields(change.before.value, change.after.value, self.rules.fields)
        self.unaltered_fields.difference_update(altered)
        return bool(altered)

    def _changed_numbers(self, step: Step, decision: Decision) -> list[str]:
        """Return the numeric fields of a change that another write has changed since.

        A counter can reach its old value again, so a number counts even if it is not a conflict.
        """
        change, current = step.change, step.current
        if current is None or current.packed == change.after.packed or not change.is_update:
            return [field.name for field in decision.fields if field.is_number]

        value = current.value
        changed = (
            field_conflict(path, new, later)
            for path, _, new in differences(change.before.value, change.after.value, self.rules.fields)
            if not is_same(new, later := value_at(value, path))
        )
        return [field.name for field in changed if field.is_number]


def count_fields(steps: Iterable[Step]) -> dict[str, Counter[str]]:
    """Count the rows that these steps update, by table and top-level field."""
    tables: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for step in steps:
        if step.current is not None and step.value is not None:
            for name in changed_fields(step.current.value, unpack_value(step.value)):
                _count_field(tables[step.change.table], name)
    return tables


def _count_field(fields: Counter[str], name: str) -> None:
    """Count a field by its name, or under "(others)" once there are too many names."""
    fields[name if name in fields or len(fields) < _FIELDS_COUNTED else "(others)"] += 1
