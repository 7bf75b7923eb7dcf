"""Recognizes the common conditions that treat NULL like a field's default, and therefore need no warning.

If a row lacks a field, SQL reads NULL where a typed table reads the model's default. With the default 'new',
`status = 'new'` misses such a row, but `status IS NULL OR status = 'new'` is safe.

The statement is normalized, with the placeholder COLUMN for the field. Regular expressions then cross out the
safe uses, and the statement is safe if no COLUMN remains.

Only the client knows the value of a default, so it runs this check before it requests the warning.
"""

from __future__ import annotations

import re

from neumann.storage.query.columns import fold
from neumann.storage.query.spelling import names_in, words_of

_COLUMN = r"(?:\S+ \. )?COLUMN"
_START = r" (?:select|where|on|having|when|or|[(,])"
_END = r"(?:or|then|as|from|where|left|join|group|order|limit|union|[),;]) "
"""Between _START and _END, no other operator takes a part of a condition as its operand."""


def treats_null_as(sql: str, column: str, default: object) -> bool:
    """Return whether the statement names this folded column, and each time handles NULL like `default`."""
    if not isinstance(default, int | str):
        return False
    text = _normalized(sql, column, default)
    if "COLUMN" not in text:
        return False

    for pattern in _safe_uses(text, default):
        text = re.sub(pattern, _cross_out_column, text)
    return "COLUMN" not in text


def _safe_uses(text: str, default: int | str) -> list[str]:
    """Return patterns for the uses of the column that need no warning in this normalized statement."""
    # x as the first argument of COALESCE or IFNULL
    patterns = [rf" (?:coalesce|ifnull) \( {_COLUMN}"]

    # x IS NULL OR x = <default>, in either order
    for test in _tests_passed_by(default):
        first, again = f"({_COLUMN})", r"\1"
        patterns.append(f"{_START} {first} is null or {test.format(again)}(?= {_END})")
        patterns.append(f"{_START} {test.format(first)} or {again} is null(?= {_END})")

    if isinstance(default, bool):
        # x IS [NOT] <opposite> has the same result for NULL as for the default.
        opposite = "(?:0|false)" if default else "(?:1|true)"
        patterns.append(f"(?:{_START}| and) {_COLUMN} is (?:not )?{opposite}(?= and | {_END})")
        if not re.search(" (?:or|case|between) ", text):
            # A filter that rejects the default also rejects NULL, as in WHERE ... AND x = <opposite>.
            earlier_terms = r"(?:(?: (?!where |select |by )[^ ()]+)+ and)?"
            rejecting = f"(?:{'not ' if default else ''}{_COLUMN}|{_COLUMN} = {opposite})"
            patterns.append(f" where{earlier_terms} {rejecting}(?= and | {_END})")
    return patterns


def _cross_out_column(match: re.Match[str]) -> str:
    """Mark the column as handled in the matched condition, but not in the terms before it."""
    earlier, separator, condition = match[0].rpartition(" and ")
    return earlier + separator + condition.replace("COLUMN", "HANDLED")


def _tests_passed_by(default: int | str) -> list[str]:
    """Return patterns of conditions that are true for the default, with {} for the column."""
    if isinstance(default, bool):
        return ["{}", "{} (?:=|is) (?:1|true)"] if default else ["not {}", "{} (?:=|is) (?:0|false)"]
    if isinstance(default, str):
        return ["{} = DEFAULT"]
    return ["{} = " + " ".join(f"{default:d}")]


def _normalized(sql: str, column: str, default: int | str) -> str:
    """Return the words of the statement in lower case, between single spaces.

    The column becomes COLUMN, a text literal that equals the default DEFAULT, and any other one TEXT. Each
    digit of a number is a word of its own.
    """
    words = []
    for word, _ in words_of(sql):
        name = next(names_in(word), "")
        if word.startswith("'"):
            words.append("DEFAULT" if name == default else "TEXT")
        else:
            words.append("COLUMN" if fold(name) == column else fold(word).replace(" ", "_"))
    return f" {' '.join(words)} ; "
