"""Random writes to rows with fields, and a model of what a revert of some of those writes does."""

from __future__ import annotations

from typing import NamedTuple

KEYS = "abcdef"
CONFLICT = "conflict"
_FIELD_VALUES = (0, 0.0, False, 1)


class Write(NamedTuple):
    """One change. `number` counts the changes of its row, and None is an absent row."""

    number: int
    entry: int
    before: dict | None
    after: dict | None


def exact(value, fields=None):
    """Return a text that is equal for equal values of the same types."""
    return repr(value and sorted(item for item in value.items() if fields is None or item[0] in fields))


class Table:
    """Writes to a table of a store, and remembers each write."""

    def __init__(self, db, name, rng):
        self.db = db
        self.name = name
        self.rng = rng
        self.writes = {key: [] for key in KEYS}

    def value(self, key):
        return self.writes[key][-1].after if self.writes[key] else None

    def write_randomly(self, count):
        for key in self.rng.choices(KEYS, k=count):
            before = self.value(key)
            dice = self.rng.random()
            after = dict(before or {"id": key})
            if dice < 0.1 and before:
                after = None
            elif dice < 0.2:
                after.pop(self.rng.choice("xyz"), None)
            elif dice < 0.85:
                after[self.rng.choice("xxyz")] = self.rng.choice(_FIELD_VALUES)
            entry = self.db.put(self.name, key, after) if after else self.db.delete(self.name, key)
            self.writes[key].append(Write(len(self.writes[key]), entry, before, after))


class Model(NamedTuple):
    """A revert of the writes with these entries."""

    entries: set[int]
    fields: list[str] | None
    by_value: bool

    def split(self, writes):
        """Return the older selected writes of a row, and its newest unbroken run."""
        older = [write for write in writes if write.entry in self.entries and self._matters(write)]
        run = []
        while older and (not run or self._is_unbroken(older[-1], run[0])):
            run.insert(0, older.pop())
        return older, run

    def outcome(self, run, newest):
        """Return the value that the row gets, or CONFLICT. `newest` is the last write of the row."""
        before, after, current = run[0].before, run[-1].after, newest.after
        if self.fields is None:
            is_after = newest == run[-1] or ((self.by_value or not after) and exact(current) == exact(after))
            return before if is_after or exact(current) == exact(before) else CONFLICT
        result = current and dict(current)
        for field in self.fields:
            old, bad, now = (exact(value, [field]) for value in (before, after, current))
            if old in (bad, now):
                continue
            if now != bad:
                return CONFLICT
            result.pop(field, None)
            result |= {name: value for name, value in before.items() if name == field}
        return result

    def _matters(self, write):
        if self.fields is None:
            return True
        is_update = write.before and write.after
        return is_update and exact(write.before, self.fields) != exact(write.after, self.fields)

    def _is_unbroken(self, older, newer):
        if self.fields or self.by_value or older.after is None:
            return exact(older.after, self.fields) == exact(newer.before, self.fields)
        return older.number + 1 == newer.number
