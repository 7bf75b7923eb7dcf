"""Plays an operator who knows only what neumann prints, and tries each side of every choice.

A *complaint* is the refusal of a start, a status that is not SAFE, or the output of a check or a command that
has failed. A *walk* pastes one command of each complaint, until there is none. The operator does not read the
words around the commands, so any printed command must lead to the end. Each further walk starts again from
the saved incident, and takes another command at one of the choices.
"""

from __future__ import annotations

import os
import re
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from tests.campaigns.advice.lone.incidents import DIVERGED, HARMLESS, INCIDENTS
from tests.campaigns.advice.lone.stores import KINDS, TABLE, LoneStore, keys_of, replace_tree
from tests.support.cluster import BIN, run

COMMANDS_MAX = 6
"""A walk that needs more commands goes round in circles."""
CHOICES_MAX = 2
"""Only the first choices of a walk are tried in every way."""
LASTING_S = 4.0
"""The operator acts on a status that has offered the same commands for this long."""
PATIENCE_S = 60.0
"""How long the operator waits for a status that offers no command."""

_COMMAND = re.compile(r"neumann-admin [a-z][^;\n]*")
_PLACEHOLDER = re.compile(r" (?:[A-Z]{2,}[A-Z_]*|N)(?:[ /]|$)")
_ONLY_LOOKING = {"status", "diff", "wal-list", "backup-list", "archive-check", "verify", "backup-verify"}
_NEEDS_MORE = {"reload", "rejoin"}
"""These follow an edit of the configuration, or are for other nodes."""
_ON_A_STOPPED_STORE = {"restore", "init-cluster", "aside-return", "timeline-retire"}
_CHANGE_PROTECT = "edit protect"
"""The one step that is no command. It is offered by the words that `_NEW_REPOSITORY` matches."""
_NEW_REPOSITORY = re.compile(r"protect (?:to|at) a new repository")
_NEW_ROW = "z"


class Result(NamedTuple):
    """The walks of one incident. It has no dead end if there are no `faults`."""

    walks: int
    faults: list[str]
    story: str


class DeadEndError(Exception):
    """The printed commands do not lead on."""


def commands_in(complaint: str) -> list[str]:
    """Return the commands that can be pasted as they are, and that change something."""
    printed = dict.fromkeys(command.strip() for command in _COMMAND.findall(complaint))
    return [
        command
        for command in printed
        if _name_of(command) not in _ONLY_LOOKING | _NEEDS_MORE and not _PLACEHOLDER.search(command)
    ]


def _name_of(command: str) -> str:
    return command.split()[1]


def explore(kind: str, incident: str, directory: Path) -> Result:
    """Cause an incident of one kind of store in an empty directory, and take all its walks."""
    store = KINDS[kind](directory / "site")
    saved = directory / "saved"
    try:
        store.install()
        store.run("a", backs_up=True)
        expected = INCIDENTS[incident](store)
    finally:
        store.stop()
    replace_tree(store.root, saved)

    story: list[str] = []
    faults, reached = [], []
    pending: list[tuple[int, ...]] = [()]
    walks = 0
    while pending:
        walk = _Walk(store, incident, pending.pop(0), story)
        walks += 1
        story.append(f"--- walk {walks}")
        replace_tree(saved, store.root)
        store.set_repository("repo")
        try:
            reached.append(walk.run())
        except DeadEndError as error:
            faults.append(f"walk {walks}: {error}")
        finally:
            store.stop()
        pending += walk.other_ways

    if set(reached) != expected:
        faults.append(f"the walks end with the rows {sorted(set(reached))}, and not with {sorted(expected)}")
    return Result(walks, faults, "\n".join(story))


class _Walk:
    """One way through an incident. It takes the commands at the positions `planned`, and then the first ones.

    Attributes:
        other_ways: The plans for the commands that this walk has passed over.
    """

    def __init__(self, store: LoneStore, incident: str, planned: tuple[int, ...], story: list[str]) -> None:
        self.other_ways: list[tuple[int, ...]] = []
        self._store = store
        self._incident = incident
        self._planned = planned
        self._story = story
        self._taken: tuple[int, ...] = ()
        self._pasted: Counter[str] = Counter()

    def run(self) -> str:
        """Follow the complaints to their end, and return the rows. Raises DeadEndError."""
        complaint = self._complaint()
        if complaint and self._incident in HARMLESS:
            raise DeadEndError(f"a harmless event needs an operator: {complaint}")

        while complaint:
            self._story.append(complaint)
            if self._pasted.total() == COMMANDS_MAX:
                raise DeadEndError(f"{COMMANDS_MAX} commands have not ended this: {complaint}")
            complaint = self._paste(self._choose(complaint)) or self._complaint()

        rows = keys_of(self._store.db)
        self._story.append(f"SAFE with the rows {rows!r}")
        self._require_protection(rows)
        return rows

    def _offers(self, complaint: str) -> list[str]:
        """Return the steps that a complaint offers. One that has not helped before is not repeated."""
        steps = commands_in(complaint)
        if self._incident in DIVERGED and _NEW_REPOSITORY.search(complaint):
            steps.append(_CHANGE_PROTECT)
        return [step for step in steps if not self._pasted[step]]

    def _choose(self, complaint: str) -> str:
        """Return the command to paste next."""
        commands = self._offers(complaint)
        if not commands:
            raise DeadEndError(f"there is no command to paste: {complaint}")
        if len(commands) == 1:
            return commands[0]

        depth = len(self._taken)
        if len(self._planned) <= depth < CHOICES_MAX:
            self.other_ways += [(*self._taken, other) for other in range(1, len(commands))]
        position = self._planned[depth] if depth < len(self._planned) else 0
        self._taken += (position,)
        return commands[position]

    def _paste(self, command: str) -> str:
        """Run a command in a shell. If it fails, and prints a further command, return its output."""
        self._pasted[command] += 1
        self._story.append(f"$ {command}")
        if command == _CHANGE_PROTECT:
            self._store.stop()
            self._store.set_repository("new repository")
            return ""

        if _name_of(command) in _ON_A_STOPPED_STORE:
            self._store.stop()
        ended = run(["bash", "-c", command], {"PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}"})
        refusal = ended.out + ended.err if ended.code else ""
        if refusal and not commands_in(refusal):
            # This side is impossible, as a restore is without backups. The complaint must offer another.
            self._story.append(refusal)
            return ""
        return refusal

    def _complaint(self) -> str:
        """Start the store, and return the first complaint of its start, its status and its checks, or ""."""
        return self._store.start() or self._lasting_trouble() or self._failed_check()

    def _lasting_trouble(self) -> str:
        """Wait for SAFE, and return the status if it lasts, or else ""."""
        offered: list[str] = []
        since_s = time.monotonic()
        while (status := self._store.status())["verdict"] != "SAFE":
            trouble = f"{status['verdict']}: {status['reason']}; {status['remedy']}"
            commands = self._offers(trouble)
            if commands != offered:
                offered, since_s = commands, time.monotonic()
            if time.monotonic() - since_s > (LASTING_S if offered else PATIENCE_S):
                return trouble
            time.sleep(0.25)
        return ""

    def _failed_check(self) -> str:
        """Return the output of the first check that fails twice, or "".

        A check records what it has found, which lets the leader repair it.
        """
        for check in ("verify", "drill"):
            if not run([BIN / "neumann-admin", check, *self._store.options]).code:
                continue
            time.sleep(LASTING_S)
            if trouble := self._lasting_trouble():
                return trouble
            if (ended := run([BIN / "neumann-admin", check, *self._store.options])).code:
                return ended.out + ended.err
        return ""

    def _require_protection(self, rows: str) -> None:
        """Raise DeadEndError unless a further write reaches `latest`, and the store then starts again."""
        store = self._store
        store.db.put(TABLE, _NEW_ROW, 1)
        store.stop()

        with store.repository().open_at(until="latest") as latest:
            if (restored := keys_of(latest)) != rows + _NEW_ROW:
                raise DeadEndError(f"the store had {rows + _NEW_ROW!r}, but latest has {restored!r}")
        if refusal := store.start():
            raise DeadEndError(f"the next start is refused: {refusal}")
