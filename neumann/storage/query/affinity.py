"""Which fields are declared INTEGER, so that SQLite compares them with a text, such as a key, as numbers.

Only a scan could prove that a field holds nothing else. So its first value that is not NULL decides, and the
statement runs again if it reads a cell that contradicts the declaration. That happens at most twice for a
field: at its first integer if the table's first row has no value there, and at the first other type.
"""

from __future__ import annotations

from typing import Any

_INTEGERS = (int, bool)
"""A boolean is 1 or 0 to SQL."""


class Redeclare(Exception):
    """The statement has read a cell that changes the declaration of its column."""


class Affinity:
    """What all runs of one statement have learned about one field. `is_untyped` is final."""

    def __init__(self, may_be_integer: bool) -> None:
        self.is_integer = False
        self.is_untyped = not may_be_integer

    def learn(self, value: Any) -> bool:
        """Take note of a value, and return whether that changes the declaration."""
        if value is None or self.is_untyped:
            return False
        was_integer = self.is_integer
        self.is_integer = type(value) in _INTEGERS
        self.is_untyped = not self.is_integer
        return self.is_integer != was_integer
