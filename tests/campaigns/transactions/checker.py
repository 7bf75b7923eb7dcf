"""Strict serializability: each transaction is repeated on the model of the committed log.

An attempt that writes also puts a row into COMMITS, so the log shows which attempts committed, and where. Its
reads must equal the state just before that entry. The reads behind a read-only result or an exception must
equal the state at one index during the call.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Literal

from neumann.format.command import unpack_value
from tests.sim.checkers.violation import require
from tests.sim.model import Model

ROWS, COMMITS, COUNTERS = "rows", "commits", "counters"
Step = tuple[Any, ...]
"""("get", key, rows), ("scan", (start, stop, limit, reverse), rows), ("write", key, value or None),
("find", (colors, lowest rank or None for key order, limit, reverse), rows), ("count", colors, number),
("value", key, what the function of an update got), or ("increment", key in COUNTERS, result)."""


@dataclass
class Call:
    """One `transact`. `begun` and `ended` are the committed indexes at its start and its end."""

    name: str
    begun: int
    ended: int = 0
    attempts: list[list[Step]] = field(default_factory=list)
    outcome: Literal["committed", "read", "refused", "unknown"] = "unknown"


def check_call(model: Model, call: Call) -> None:
    """Check a call against the final log."""
    commits = [
        (number, version.revision)
        for number in range(len(call.attempts))
        for version in model.versions.get((COMMITS, f"{call.name}/{number}"), ())
    ]
    require(len(commits) <= 1, f"{call.name} was applied twice: (attempt, index) {commits}")
    if call.outcome != "unknown":
        require(bool(commits) == (call.outcome == "committed"), f"{call.name} {call.outcome}; log: {commits}")
    for number, index in commits:
        require(number == len(call.attempts) - 1, f"{call.name} ran again after its commit at {index}")
        require(call.outcome == "unknown" or index <= call.ended, f"{call.name} returned before its commit")
        difference = _difference(model, call.attempts[number], index - 1)
        require(not difference, f"{call.name} is not serializable at {index}: {difference}")
        wanted = {key: value for kind, key, value in call.attempts[number] if kind == "write"}
        written = {
            key: version.value and unpack_value(version.value)
            for (table, key), versions in model.versions.items()
            for version in (versions if table == ROWS else ())
            if version.revision == index
        }
        for kind, key, result in call.attempts[number]:
            if kind == "increment":
                values = [
                    (one.revision, unpack_value(one.value)) for one in model.versions.get((COUNTERS, key), ())
                ]
                is_next = values[result - 1 : result] == [(index, result)]
                require(
                    is_next, f"{call.name} is not serializable at {index}: it counted {result} in {values}"
                )
        require(written == wanted, f"{call.name} wrote {wanted}, but entry {index} has {written}")
    if call.outcome == "read":
        indexes = [call.begun, *model.changes(ROWS, call.begun, call.ended)]
        is_consistent = any(not _difference(model, call.attempts[-1], index) for index in indexes)
        require(is_consistent, f"{call.name} is not serializable at any of {indexes}: {call.attempts[-1]}")


def _difference(model: Model, steps: list[Step], index: int) -> str:
    """The first read that has another result when the steps run alone after this index; "" if none has."""
    state = {
        key: (key, unpack_value(model.value_at((ROWS, key), revision)), revision)
        for key, revision in model.revisions_at(ROWS, index).items()
    }
    for kind, what, seen in steps:
        if kind == "increment":
            continue
        if kind == "write":
            state[what] = (what, seen, 0)
            continue
        rows = sorted(row for row in state.values() if row[1] is not None)
        if seen != (expected := _select(rows, kind, what)):
            return f"{kind} {what} gave {seen}, not {expected}"
    return ""


def _select(rows: list[Any], kind: str, what: Any) -> Any:
    """The result of one read, from all rows in key order."""
    if kind == "get":
        return [row for row in rows if row[0] == what]
    if kind == "value":
        return next((value for key, value, _ in rows if key == what), None)
    if kind == "count":
        return sum(value["color"] in what for _, value, _ in rows)
    if kind == "scan":
        start, stop, limit, reverse = what
        rows = [row for row in rows if start <= row[0] < stop]
    else:
        colors, rank, limit, reverse = what
        rows = [row for row in rows if row[1]["color"] in colors]
        if rank is not None:
            rows = sorted((row for row in rows if row[1]["rank"] >= rank), key=lambda row: row[1]["rank"])
    return (rows[::-1] if reverse else rows)[:limit]


def check_counter(model: Model, returned: list[int], unknown: int) -> None:
    """Each increment added 1 to the previous value, once. `unknown` of them had no result."""
    values = [unpack_value(version.value) for version in model.versions.get((COUNTERS, "hits"), ())]
    require(values == list(range(1, len(values) + 1)), f"the counter was {values}")
    is_exact = len(set(returned) & set(values)) == len(returned) >= len(values) - unknown
    require(is_exact, f"the counter is {len(values)} after {returned} and {unknown} unknown increments")
