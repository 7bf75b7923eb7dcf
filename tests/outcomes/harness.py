"""Puts every combination of some facts before the real code, and folds the outcomes into a table.

A row such as `log=none mark=old|new -> continues` stands for all combinations with those values. It leaves
out the facts that make no difference to it. The module of a table says which combinations cannot exist.
A table begins with a legend of its facts, and of the short names that it gives to lists of commands.
"""

import importlib
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

from neumann.errors import NeumannError

FOLDER = Path(__file__).parent
NAMES = sorted(path.stem for path in FOLDER.glob("*.txt"))
"""The tables. Each has a module of the same name, with a text `LEGEND` and a sequence `QUESTIONS`."""

WIDTH = 110

_RESTORE = "restore --repo --until --data-dir --node-id"
_DIFFS = "diff --repo --timeline --from; diff --repo --timeline --from"
_RETIRE = "timeline-retire --repo --data-dir"
_UNDO = "timeline-retire --repo --undo --data-dir"
SHORT_NAMES = {
    "create": "repo-create --repo",
    "delete": "backup-delete --repo",
    "diff-both": _DIFFS,
    "diff+retire": f"{_DIFFS}; timeline-retire --repo; timeline-retire --repo",
    "force": "backup-delete --repo --force",
    "init": "backup --init --repo",
    "make-latest": "restore --repo --data-dir --node-id --until-index --make-latest",
    "recheck": "backup-verify --repo",
    "recheck+delete": "backup-verify --repo; backup-delete --repo",
    "reload+rejoin": "reload; rejoin; restore --until",
    "restore+fork": f"{_RESTORE}; init-cluster --bootstrap --new-timeline --repo --data-dir --node-id",
    "restore+rejoin": "restore --until; rejoin; reload",
    "restore+retire": f"{_RESTORE}; {_RETIRE}",
    "restore+undo": f"{_RESTORE}; {_UNDO}; {_RETIRE}",
    "restore-here": _RESTORE,
    "retire": "timeline-retire --repo",
    "undo+restore": f"{_UNDO}; {_RESTORE}",
    "verify+delete": "verify --repo; backup-delete --repo",
}
"""The lists of commands that remedies print. A row shows any other list in full, so no name is a command."""

type Case = Mapping[str, str]
"""One value of each fact."""


@dataclass(frozen=True)
class Question:
    """One section of a table.

    Attributes:
        facts: The values of each fact. The table is shortest if the most decisive facts come first.
        outcome: Runs the real code on a case. It returns None for one that cannot exist.
    """

    title: str
    facts: Mapping[str, Collection[str]]
    outcome: Callable[[Case], str | None]


def refusal(error: NeumannError) -> str:
    """Return the outcome for an error: its class and the commands that it prints, but none of its prose."""
    return f"{type(error).__name__}{commands_in(str(error))}"


def commands_in(text: str) -> str:
    """Return the commands in a text with their options' names, as in ` [restore --until; verify]`."""
    commands = [
        " ".join([name, *re.findall(r"(?<= )--[a-z-]+", arguments)])
        for name, arguments in re.findall(r"neumann-admin ([a-z][a-z-]+)((?:(?!neumann-admin)[^;\n])*)", text)
    ]
    return f" [{'; '.join(commands)}]" if commands else ""


def rows(question: Question, chosen: Case) -> tuple[str, ...]:
    """Return the folded rows for the facts that `chosen` leaves open."""
    fact = next((fact for fact in question.facts if fact not in chosen), None)
    if fact is None:
        outcome = question.outcome(chosen)
        return () if outcome is None else (f"-> {outcome}",)

    values_by_rows: dict[tuple[str, ...], list[str]] = {}
    for value in question.facts[fact]:
        if rest := rows(question, {**chosen, fact: value}):
            values_by_rows.setdefault(rest, []).append(value)

    if len(values_by_rows) == 1:
        return next(iter(values_by_rows))
    return tuple(
        f"{fact}={'|'.join(values)} {row}" for rest, values in values_by_rows.items() for row in rest
    )


def table(name: str) -> str:
    """Compute a table from today's code."""
    module = importlib.import_module(f"{__package__}.{name}")
    sections = ("\n".join([f"# {question.title}", *rows(question, {})]) for question in module.QUESTIONS)
    body = with_short_names("\n\n".join(sections))
    return "\n".join([module.LEGEND, *map(wrapped, body.splitlines())]) + "\n"


def with_short_names(body: str) -> str:
    """Replace the lists of commands by their short names, and explain those names above the rows."""
    legend = []
    for name, commands in SHORT_NAMES.items():
        if f"[{commands}]" in body:
            body = body.replace(f"[{commands}]", f"[{name}]")
            legend.append(f"    {name:<16}" + commands.replace("; ", "\n" + " " * 20))

    if not legend:
        return body
    heading = "Brackets have the commands that an error prints, without their values. These are short names:"
    return "\n".join([heading, "", *legend, "", body])


def wrapped(row: str) -> str:
    """Return a row that is longer than WIDTH with its outcome on a line of its own."""
    facts, arrow, outcome = row.partition(" -> ")
    if len(row) <= WIDTH or not arrow:
        return row

    lines = []
    while len(facts) > WIDTH and (end := facts.rfind("|", 0, WIDTH) + 1):
        lines.append(facts[:end])
        facts = f"  {facts[end:]}"
    return "\n".join([*lines, facts, f"   {arrow}{outcome}"])


def path_of(name: str) -> Path:
    return FOLDER / f"{name}.txt"
