"""A reference model of the state machine, against which checkers/ compares replicas and responses.

The model applies committed frames in order to a dictionary, as plainly as possible. It keeps every version
that a row ever had, so it can tell what a read at any point of the log must have seen. It also remembers
every command with a session, and when each session was last used. It shares no code with
neumann/storage/machine.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import Any, NamedTuple

import msgpack

from neumann.format import special
from neumann.format.frame import Frame, Kind
from neumann.format.limits import SESSION_SERIALS_MAX, SESSIONS_MAX
from neumann.format.special import Pause, Resume

# The outcomes of a command.
APPLIED, CONDITION_FAILED, PAUSED, SESSION_EXPIRED, SERIAL_FORGOTTEN = 0, 1, 3, 4, 5

Row = tuple[str, str]
"""(table, key)."""


class Version(NamedTuple):
    """A row from `revision` on. With `value` None, it was deleted there."""

    revision: int
    value: bytes | None
    time_ns: int


class Model:
    """The state after every frame given to `apply`."""

    def __init__(self) -> None:
        self.applied_index = 0
        self.versions: dict[Row, list[Version]] = {}
        self.outcomes: dict[int, int] = {}  # By log index, like `commands`.
        self.commands: dict[int, bytes] = {}
        self._is_paused = False
        self._responses: dict[int, dict[int, tuple[int, int]]] = {}  # Session -> serial -> (index, outcome).
        self._used: dict[int, int] = {}  # Session -> index of its last use, least recently used first.

    def restored(self, cut_index: int, base_index: int) -> Model:
        """Return the model after a restore to `cut_index`: no later command, no pause, no session."""
        other = Model()
        other.applied_index = base_index
        for row, versions in self.versions.items():
            if kept := [version for version in versions if version.revision <= cut_index]:
                other.versions[row] = kept
        other.outcomes = {index: outcome for index, outcome in self.outcomes.items() if index <= cut_index}
        other.commands = {index: sent for index, sent in self.commands.items() if index <= cut_index}
        return other

    def apply(self, frame: Frame) -> None:
        """Apply the next frame of the log."""
        header = frame.header
        assert header.first_index > self.applied_index
        if header.kind is Kind.DATA:
            commands = msgpack.unpackb(frame.body, use_list=False)
            for index, command in enumerate(commands, header.first_index):
                self.commands[index] = msgpack.packb(command)
                self.outcomes[index] = self._apply_command(command, index, header.time_ns)
        else:
            entry = special.decode(frame)
            self._is_paused = isinstance(entry, Pause) or (self._is_paused and not isinstance(entry, Resume))
        self.applied_index = header.last_index

    def rows(self) -> dict[Row, Version]:
        """Return all rows that exist now."""
        newest = {row: versions[-1] for row, versions in self.versions.items()}
        return {row: version for row, version in newest.items() if version.value is not None}

    def sessions(self) -> list[tuple[int, int, dict[int, tuple[int, int]]]]:
        """Return the open sessions, least recently used first.

        Each is (id, highest serial, {remembered serial: (index, outcome)}).
        """
        sessions = []
        for session in self._used:
            responses = self._responses[session]
            highest = max(responses, default=0)
            kept = {n: answer for n, answer in responses.items() if n > highest - SESSION_SERIALS_MAX}
            sessions.append((session, highest, kept))
        return sessions

    def span(self, row: Row, revision: int | None, upto: int) -> list[tuple[int, float]]:
        """Return the half-open ranges of applied indexes at which a read of `row` finds `revision`.

        The ranges are in order, and ignore writes after `upto`. A `revision` of None means an absent row.
        """
        versions = [v for v in self.versions.get(row, []) if v.revision <= upto]
        starts = [0, *(v.revision for v in versions)]
        shown = [None, *(v.revision if v.value is not None else None for v in versions)]
        ends = [*starts[1:], float("inf")]
        return [
            (start, end) for start, end, seen in zip(starts, ends, shown, strict=True) if seen == revision
        ]

    def revisions_at(self, table: str, index: int) -> dict[str, int]:
        """Return the revision of each key that the table had after entry `index`."""
        revisions = {}
        for (row_table, key), versions in self.versions.items():
            position = bisect_right(versions, index, key=lambda v: v.revision) - 1
            if row_table == table and position >= 0 and versions[position].value is not None:
                revisions[key] = versions[position].revision
        return revisions

    def changes(self, table: str, after: int, upto: int) -> list[int]:
        """Return the entries after `after`, up to `upto`, that wrote to this table, in order."""
        return sorted(
            {
                version.revision
                for (row_table, _), versions in self.versions.items()
                if row_table == table
                for version in versions
                if after < version.revision <= upto
            }
        )

    def value_at(self, row: Row, revision: int) -> bytes | None:
        """Return the value that the entry `revision` wrote to this row."""
        versions = self.versions.get(row, [])
        position = bisect_right(versions, revision, key=lambda v: v.revision) - 1
        version = versions[position] if position >= 0 else None
        return version.value if version is not None and version.revision == revision else None

    def _apply_command(self, command: Any, index: int, time_ns: int) -> int:
        """Apply a command unless its session rejects it or has seen it before, and return the outcome."""
        session, serial = command[4:6]
        if not session:
            return self._apply_once(command, index, time_ns)
        if session not in self._used:
            return SESSION_EXPIRED

        # Reinsert the session, to make it the most recently used.
        del self._used[session]
        self._used[session] = index

        responses = self._responses[session]
        if serial <= max(responses, default=0) - SESSION_SERIALS_MAX:
            return SERIAL_FORGOTTEN
        if serial not in responses:
            responses[serial] = index, self._apply_once(command, index, time_ns)
        return responses[serial][1]

    def _open_session(self, index: int) -> None:
        if len(self._used) == SESSIONS_MAX:
            del self._used[next(iter(self._used))]
        self._used[index] = index
        self._responses[index] = {}

    def _apply_once(self, command: Any, index: int, time_ns: int) -> int:
        # The operation codes of format/command.py: 3 is a batch, 4 only checks, and 5 opens a session.
        op, table, key, condition, _session, _serial, value = command
        steps = value if op == 3 else ((op, table, key, condition, value),)
        if self._is_paused:
            return PAUSED
        if op == 5:
            self._open_session(index)
            return APPLIED

        if not all(self._holds((step[1], step[2]), step[3]) for step in steps):
            return CONDITION_FAILED
        for step_op, step_table, step_key, _, step_value in steps:
            if step_op != 4:
                versions = self.versions.setdefault((step_table, step_key), [])
                if versions and versions[-1].revision == index:
                    versions.pop()  # the same row twice in one batch: the later write counts
                versions.append(Version(index, step_value, time_ns))
        return APPLIED

    def _holds(self, row: Row, condition: Any) -> bool:
        """Evaluate a condition, by its first item: 1 for absence, 2 for a revision, otherwise a value."""
        if condition is None:
            return True
        versions = self.versions.get(row)
        newest = versions[-1] if versions and versions[-1].value is not None else None
        if condition[0] == 1:
            return newest is None
        if newest is None:
            return False
        return bool(newest.revision == condition[1] if condition[0] == 2 else newest.value == condition[1])
