"""Random histories in a real repository, with a model of the rows after each entry.

The model works out the effect of each command by itself, and shares no code with the state machine.
"""

from __future__ import annotations

import random
from pathlib import Path
from typing import NamedTuple

import neumann
from neumann.backup.archive.targets import parse_target
from neumann.backup.restore.execute import execute_plan
from neumann.client.rows import batch_of
from neumann.env.disk import RealDisk
from neumann.format import command
from neumann.format.frame import Kind
from neumann.format.history import History
from tests.support.histories import SECOND, SEGMENT_BYTES, Cluster, make_env
from tests.support.restores import RestoreOptions, plan_restore

ROWS = [(table, key) for table in ("t", "t2", "locks") for key in ("a", "ab", "b", "é")]
LIFETIMES_S = (None, None, 86_400, 5 * 365 * 86_400)
VALUES = (
    0,
    {"total": 0},
    {"total": 7, "state": "paid"},
    *({"total": total, "state": "new"} for total in (0, 0.0, "0.00", False, 7)),
)
"""Maps whose fields differ in value, in type only, or in their presence."""


class Cell(NamedTuple):
    """A row. If it expires, it has `seconds` from the entry with the index `counted_from`."""

    value: int
    revision: int
    seconds: int | None = None
    counted_from: int = 0


class State(NamedTuple):
    """The rows after one entry. `written` has the rows that this entry wrote."""

    index: int
    history: History
    rows: dict
    written: frozenset
    parent: State | None

    @property
    def bound(self):
        return f"{self.index}@{self.history.timeline}"

    def lineage(self):
        """The states that lead to this one, by index and oldest first."""
        return {**(self.parent.lineage() if self.parent else {}), self.index: self}


class World:
    """A cluster that writes and is restored. `states` includes the states that a restore has undone."""

    def __init__(self, root: Path, seed: int, start_ns: int, values=range(3)):
        self.values = values
        self.expiries = set()
        self.root = root
        self.rng = random.Random(seed)
        self.cluster = Cluster.fresh(RealDisk(), str(root), seed, f"{root}/repo/wal")
        self.cluster.wall_ns = start_ns
        self.repo = neumann.Repository(root / "repo")
        self.states = [State(0, self.cluster.manifest.history, {}, frozenset(), None)]
        self.times = {}

    def work(self, frames):
        """Open a session, and write frames of random commands."""
        self.session = self.cluster.write(Kind.DATA, [command.encode_open()]).last
        self.sent = []
        for _ in range(frames):
            first = self.cluster.log.last.index + 1
            indexes = range(first, first + self.rng.randint(1, 6))
            frame = self.cluster.write(Kind.DATA, [self._entry(index) for index in indexes])
            self.times |= dict.fromkeys(indexes, frame.time_ns)
            if self.rng.random() < 0.2:
                self.cluster.seal()
        self.cluster.seal()

    def restore(self, state):
        """Continue from this state on a new timeline."""
        path = self.root / f"restored-{len(self.states)}"
        env = make_env(now_ns=self.cluster.wall_ns + 3600 * SECOND)
        target = parse_target(until_index=state.index)
        timeline = str(state.history.timeline)
        request = RestoreOptions(
            target,
            str(path),
            "n1",
            "h1:7878",
            repo=self.repo.location,
            timeline=timeline,
            segment_bytes=SEGMENT_BYTES,
        )
        with plan_restore(env, request) as plan:
            execute_plan(env, plan)
        self.cluster = Cluster.restored(self.cluster, str(path), {})
        history = self.cluster.manifest.history
        self.cluster.wall_ns = history.records[-1].time_ns
        self.states.append(State(history.base.index, history, state.rows, frozenset(), state))

    def content(self, state, row):
        """What a diff compares: the value, and the expiry time as it was written."""
        cell = state.rows.get(row)
        if cell is None:
            return None
        return repr(cell.value), cell.seconds and self.times[cell.counted_from] + cell.seconds * SECOND

    def side(self, state, row):
        """The public row and its expiry time, which each later restore has postponed."""
        if (cell := state.rows.get(row)) is None:
            return None, None
        _, expires_ns = self.content(state, row)
        if expires_ns:
            restores = [one for one in state.history.records if one.base_index > cell.counted_from]
            expires_ns += sum(one.time_ns - one.fork_time_ns for one in restores)
        return neumann.Row(*row, cell.value, cell.revision, self.times[cell.revision]), expires_ns

    def _entry(self, index):
        last = self.states[-1]
        effects = {}
        expiring = [row for row, cell in last.rows.items() if cell.seconds]
        dice = self.rng.random()
        if dice < 0.15 and self.sent:
            entry = self.rng.choice(self.sent)
        elif dice < 0.25 and expiring:
            row = self.rng.choice(expiring)
            record = neumann.Delete(command.EXPIRY_TABLE, command.expiry_key(*row))
            entry = command.encode(batch_of([record, neumann.Delete(*row, last.rows[row].revision)]))
            effects = {row: None}
            self.expiries.add(index)
        else:
            plain, effects = self._command(index, last.rows)
            entry = command.with_session(command.encode(plain), self.session, len(self.sent) + 1)
            self.sent.append(entry)
        rows = {row: cell for row, cell in (last.rows | effects).items() if cell}
        self.states.append(State(index, last.history, rows, frozenset(effects), last))
        return entry

    def _command(self, index, rows):
        rng = self.rng
        operations = []
        effects = {}
        holds = True
        for row in rng.sample(ROWS, rng.choice((1, 1, 3))):
            cell = rows.get(row)
            seconds = rng.choice(LIFETIMES_S)
            dice = rng.random()
            if dice < 0.2:
                operations.append(neumann.Delete(*row))
                effects[row] = None
            elif dice < 0.4 and cell and seconds:
                operations.append(neumann.Extend(*row, cell.revision, seconds))
                effects[row] = cell._replace(seconds=seconds, counted_from=index)
            else:
                put = neumann.Put(*row, rng.choice(self.values), if_absent=dice > 0.8, expires_in=seconds)
                operations.append(put)
                effects[row] = Cell(put.value, index, seconds, index)
                holds &= not (put.if_absent and cell)
        plain = batch_of(operations)
        if len(plain[-1]) == 1:
            [(code, table, key, condition, value)] = plain[-1]
            plain = code, table, key, condition, 0, 0, value
        return plain, effects if holds else {}
