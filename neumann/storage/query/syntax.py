"""Reads from the text of a statement what is needed to run it, but is not reported by SQLite.

The functions look at words, and do not parse the statement. Names are returned *folded*, that is, in lower
case. `shield` also rewrites the statement, to keep some uses of IN away from the virtual tables.
"""

import re
from array import array
from collections.abc import Collection, Sequence
from itertools import dropwhile, pairwise, takewhile

from neumann.storage.query.columns import fold
from neumann.storage.query.spelling import names_in, words_of

SHIELD = "/*\ue001*/=1/**/"
"""Turns `x IN (...)` into `x IN (...) = 1`, which has the same result.

The SQL comments set it apart from the user's text, so that it can be removed from a column's name.
"""
_BEFORE_A_TABLE = frozenset({"from", "in", "join", ",", "(", "."})
_WRITE_KEYWORDS = frozenset({"alter", "create", "drop", "into", "update"})
_TIGHTER_THAN_EQUALS = frozenset("+-*/%|&<>")


def join_columns(sql: str) -> set[str] | None:
    """Return the folded columns in USING, which SQLite's authorizer misses, or None for a NATURAL join."""
    columns: set[str] = set()
    words = (word for word, _ in words_of(sql))
    for word in words:
        if word == "natural":
            return None
        if word == "using":
            columns.update(map(fold, names_in(" ".join(takewhile(")".__ne__, words)))))
    return columns


def possible_tables(sql: str) -> set[str]:
    """Return the folded names at the positions where a query can name a table.

    In a write, every name counts. If SQLite did not know its table, DROP TABLE IF EXISTS would succeed.
    """
    if not _WRITE_KEYWORDS.isdisjoint(word for word, _ in words_of(sql)):
        return {*map(fold, names_in(sql))}
    words = dropwhile(lambda word: word not in ("from", "in"), (word for word, _ in words_of(sql)))
    candidates = dict.fromkeys(word for before, word in pairwise(words) if before in _BEFORE_A_TABLE)
    return {*map(fold, names_in(" ".join(candidates)))}


def mixes_affinities(words: Collection[str]) -> bool:
    """Return whether a value may get the type affinity of another column.

    That can happen in a compound SELECT, and in an outer join with USING.
    """
    return any(word in words for word in ("union", "intersect", "except", "values", "full", "right"))


def joins_two_tables(words: Sequence[str]) -> bool:
    """Return whether the statement is certainly just two nested loops.

    OR rules that out, because SQLite may run a loop for each of its sides.
    """
    if words.count("select") != 1 or "or" in words or mixes_affinities(words):
        return False
    tables = takewhile(lambda word: word not in ("where", "group", "order"), dropwhile("from".__ne__, words))
    return sum(word in ("join", ",") for word in tables) == 1


def has_only_constants_after_in(sql: str) -> bool:
    """Return whether each IN is certainly followed by a list that begins with a constant, and so no subquery.

    A wrong yes could crash the process (planner.py). So this searches the raw text, even inside of quotes.
    """
    return not re.search(r"(?ai)(?<![a-z_])in\b(?!\s*\(\s*[?:'\d])", sql)


def shield(sql: str) -> str:
    """Insert SHIELD after each IN that must not become a constraint of a virtual table.

    SQLite presents `(key, a) IN (...)` as `key = ?`, without its affinity, and reports no collation for
    `key IN (SELECT a COLLATE NOCASE ...)`. A lookup would then miss or repeat rows. Through an alias, the
    subquery can also get a collation from earlier in the statement.
    """
    words: list[str] = []
    word_ends = array("L")  # each character may be a token, and an object for each takes 100 times its size
    for word, end in words_of(sql):
        words.append(word)
        word_ends.append(end)
    words += [""] * 4  # so that looking ahead needs no bounds checks
    closing, with_comma = match_parentheses(words)
    first_collate = [*words, "collate"].index("collate")

    offsets = set[int]()
    for at, word in enumerate(words):
        if word != "in":
            continue
        last = _end_of_in(words, at, closing)
        has_row_value = at - 1 in with_comma
        is_collated = first_collate < last and words[at + 2] in ("select", "values", "with", "(")
        is_operand = words[last + 1] in _TIGHTER_THAN_EQUALS  # and thus not a constraint
        if (has_row_value or is_collated) and words[last] and not is_operand:
            offsets.add(word_ends[last])
    return SHIELD.join(sql[start:end] for start, end in pairwise([0, *sorted(offsets), len(sql)]))


def match_parentheses(words: Sequence[str]) -> tuple[dict[int, int], set[int]]:
    """Return the position of the `)` for each `(`, and the positions of each `)` that encloses a comma."""
    closing: dict[int, int] = {}
    with_comma = set[int]()
    opened = array("L")
    last_comma = -1
    for at, word in enumerate(words):
        if word == ",":
            last_comma = at
        elif word == "(":
            opened.append(at)
        elif word == ")" and opened:
            start = opened.pop()
            closing[start] = at
            if last_comma > start:
                with_comma.add(at)
    return closing, with_comma


def _end_of_in(words: Sequence[str], at: int, closing: dict[int, int]) -> int:
    """Return the position of the last word of the list, subquery or table that follows the IN at `at`."""
    last = at + 1
    if words[last] != "(":
        if words[last + 1] == ".":  # schema.table
            last += 2
        if words[last + 1] == "(":  # table(arguments)
            last += 1
    return closing.get(last, last)
