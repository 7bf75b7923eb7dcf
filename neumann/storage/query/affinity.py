"""Which fields are declared INTEGER, so that SQLite compares them with a text, such as a key, as numbers.

Only a scan could prove that a field holds nothing else. So a field is INTEGER if the statement reads integers
in it, and no other type. The table's first row counts as read. The statement runs again if it reads a cell
that contradicts the declaration.

Until a field has had a value, a *guess* from other rows declares it. A guess only saves runs: a cell that the
statement reads overrules it.

If `author` is INTEGER, `users.key = posts.author` reads all of `users`, because the key "07" also equals 7.
`users.key = CAST(posts.author AS TEXT)` looks up each user by key instead.
"""

from __future__ import annotations

from typing import Any

from neumann.storage.store.stored_types import INTEGER, OF_CLASS, OTHER, REAL, TEXT

_INTEGERS = (int, bool)
"""A boolean is 1 or 0 to SQL."""


class Restart(Exception):
    """The statement has read something that changes the declaration of a column, or the plan."""


class Affinity:
    """What all runs of one statement have learned about one field. `is_untyped` is final.

    `classes` are those of the values that were read. `indexed_types` are the stored types of all rows, if an
    index has skipped some."""

    def __init__(self, may_be_integer: bool) -> None:
        self.is_integer = False
        self.is_untyped = not may_be_integer
        self.integer_guess: bool | None = None
        self.classes: set[type] = set()
        self.indexed_types: set[int] = set()

    @property
    def is_known(self) -> bool:
        return self.is_integer or self.is_untyped

    @property
    def needs_guess(self) -> bool:
        return not self.is_known and self.integer_guess is None

    @property
    def declares_integer(self) -> bool:
        return self.is_integer if self.is_known else bool(self.integer_guess)

    @property
    def stored_types(self) -> set[int]:
        return {OF_CLASS.get(one, OTHER) for one in self.classes} | self.indexed_types

    @property
    def is_mixed(self) -> bool:
        """Whether it has integers beside floats or texts."""
        return INTEGER in self.stored_types and bool({REAL, TEXT} & self.stored_types)

    def learn(self, value: Any) -> bool:
        """Take note of a value, and return whether that changes `is_integer`."""
        self.classes.add(type(value))
        if value is None or self.is_untyped:
            return False
        was_integer = self.is_integer
        self.is_integer = type(value) in _INTEGERS
        self.is_untyped = not self.is_integer
        return self.is_integer != was_integer

    def guess(self, value: Any) -> None:
        """Take note of a value that the statement may never read."""
        self.integer_guess = type(value) in _INTEGERS
