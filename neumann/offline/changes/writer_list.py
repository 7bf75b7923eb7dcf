"""Lists which programs wrote to which tables, for a history without a table or a writer.

`list_writers` counts the attempted writes of each run, that is, each execution of a program (runs.py). A full
list would have a line for each run and table. `folded` fits it on one screen, by merging (folding) the runs
of a program into one item, and the least written tables of an item into one line.
"""

import math
from collections import defaultdict
from functools import reduce
from operator import add
from typing import NamedTuple

from neumann.backup.archive.bound import Bound
from neumann.backup.files.repository import RepositoryFiles
from neumann.env.interfaces import Env
from neumann.format.naming import UNNAMED, ProgramRun, exact_selector
from neumann.format.times import time_text
from neumann.offline.changes.bounds import Planner, bound_of
from neumann.offline.changes.documents import RunJson
from neumann.offline.changes.earlier import EarlierLog
from neumann.offline.changes.log_window import HistoryQuery, find_window
from neumann.offline.changes.names import Names
from neumann.offline.changes.run_selection import warn_of_earlier_runs, warn_of_unreadable_names
from neumann.offline.changes.runs import Attempts, Runs, count_runs
from neumann.offline.changes.steps import NO_STEPS, Steps

LINES_LISTED = 18
_LINES_PER_RUN = 6
"""A program's runs are listed separately if it has at most one for this many lines of the list."""


class TableCounts(NamedTuple):
    """The attempts on one table, or the sum of those on several."""

    tables: list[str]
    puts: int
    deletes: int


class ListItem(NamedTuple):
    """An item of the list: one run, or several that are folded together."""

    writers: list[ProgramRun]
    attempts: Attempts
    lines: list[TableCounts]

    @property
    def selector(self) -> str | None:
        """The value of --writer that selects these runs, or None for several sessions without a name."""
        first, *others = self.writers
        if not others:
            return str(first)
        return None if first.name == UNNAMED else first.name

    @property
    def title(self) -> str:
        first, *others = self.writers
        if not others:
            return exact_selector(str(first))
        if first.name == UNNAMED:
            return f"{first} and {len(others):,} more"
        return f"{first.name}, {len(self.writers):,} runs"


class WriterList(NamedTuple):
    """The result of `list_writers`. Its `notes` include the `warnings`."""

    since: Bound
    until: Bound
    notes: tuple[str, ...]
    warnings: tuple[str, ...]
    runs: Runs


def list_writers(
    env: Env, files: RepositoryFiles, query: HistoryQuery, steps: Steps = NO_STEPS
) -> WriterList:
    """Count the attempted writes of each run between the bounds of a query."""
    with Planner(env, files, query.timeline, query.running) as planner:
        window = find_window(planner, query, steps.checking)
        names = Names(window.last.catalog)
        runs = count_runs(window, names, steps.counting)
        earlier_runs = warn_of_earlier_runs(runs, EarlierLog(planner, window, query))

    since, until = bound_of(window.start.path.cut), bound_of(window.last.path.cut)
    warnings = *planner.warnings, *warn_of_unreadable_names(names)
    notes = *window.notes, *earlier_runs, *warnings
    return WriterList(since, until, notes, warnings, runs)


def folded(runs: Runs, limit: int = LINES_LISTED) -> list[ListItem]:
    """Fold runs, and then tables, until the list has `limit` lines. The latest to begin comes first.

    Each program keeps a line, even beyond the limit: the one that wrote least may be the culprit. Sessions
    without a name may be different programs, so they are folded last, and only for lack of space."""
    groups = _fold_runs(runs, limit)

    # Find the most lines that each item can have within the limit.
    table_counts = [len(attempts.tables) for _, attempts in groups]
    lines_each = max(table_counts, default=1)
    while lines_each > 1 and sum(min(count, lines_each) for count in table_counts) > limit:
        lines_each -= 1

    items = [ListItem(writers, attempts, _lines_of(attempts, lines_each)) for writers, attempts in groups]
    return sorted(items, key=lambda item: item.attempts.since, reverse=True)


def _fold_runs(runs: Runs, limit: int) -> list[tuple[list[ProgramRun], Attempts]]:
    """Return the runs of each item in the list, with the sum of their attempts."""
    # A family is a set of runs that may be folded: those of a program, or unnamed ones that behaved alike.
    programs: defaultdict[str, list[ProgramRun]] = defaultdict(list)
    unnamed: defaultdict[object, list[ProgramRun]] = defaultdict(list)
    for writer, attempts in runs.items():
        if writer.name == UNNAMED and writer.run:
            unnamed[_behavior(attempts)].append(writer)
        else:
            programs[writer.name].append(writer)

    # Fold the largest families first while the list is too long, and any family with too many runs.
    lines = sum(len(attempts.tables) for attempts in runs.values())
    groups: list[tuple[list[ProgramRun], Attempts]] = []
    for families, runs_max in ((programs.values(), limit // _LINES_PER_RUN), (unnamed.values(), limit)):
        for family in sorted(families, key=len, reverse=True):
            if lines > limit or len(family) > runs_max:
                total = reduce(add, (runs[writer] for writer in family))
                lines -= sum(len(runs[writer].tables) for writer in family) - len(total.tables)
                groups.append((family, total))
            else:
                groups += [([writer], runs[writer]) for writer in family]
    return groups


def _behavior(attempts: Attempts) -> object:
    """Return a key that is equal for sessions that behaved alike.

    Such sessions did the same to the same tables, within about a factor of ten as often.
    """
    writes = attempts.puts.total() + attempts.deletes.total()
    return frozenset(attempts.puts), frozenset(attempts.deletes), int(math.log10(writes))


def _lines_of(attempts: Attempts, limit: int) -> list[TableCounts]:
    """Return up to `limit` lines. If needed, the tables with the fewest deletes and puts share the last."""
    puts, deletes = attempts.puts, attempts.deletes
    tables = sorted(attempts.tables, key=lambda table: (-deletes[table], -puts[table], table))
    separate = len(tables) if len(tables) <= limit else limit - 1
    lines = [*([table] for table in sorted(tables[:separate])), tables[separate:]]
    return [
        TableCounts(line, sum(puts[table] for table in line), sum(deletes[table] for table in line))
        for line in lines
        if line
    ]


def run_json(writer: str | None, attempts: Attempts) -> RunJson:
    """Return a run as the command and the route show it."""
    return {
        "writer": writer,
        "since": attempts.since,
        "until": attempts.until,
        "first_time": time_text(attempts.first_ns),
        "last_time": time_text(attempts.last_ns),
        "attempted_puts": dict(attempts.puts),
        "attempted_deletes": dict(attempts.deletes),
    }
