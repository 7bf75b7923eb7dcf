"""Random writes of two programs to nested rows, and a model of the merge that undoes one program's.

The model keeps a row as a flat map of its leaves, so it shares no logic with the merge. The expiry is a leaf
whose value is the lifetime in days, which differs for each write that sets one.
"""

from __future__ import annotations

from typing import NamedTuple

KEYS = "abcde"
EXPIRY = "expiry"
_LEAVES = ("x", "y", "prefs.lang", "prefs.mail.daily")
_VALUES = (0, 0.0, False, 1, "a b", [0], [0, 1])
_DAY_S = 86_400


class Write(NamedTuple):
    entry: int
    program: str
    key: str
    before: dict
    after: dict

    @property
    def changed(self):
        return {leaf for leaf in self.before | self.after if not same(self.before, self.after, leaf)}


def same(one, other, leaf):
    return repr(one.get(leaf)) == repr(other.get(leaf))


def exact(rows):
    return {
        key: {leaf: repr(value) for leaf, value in row.items() if value is not None}
        for key, row in rows.items()
    }


def nested(row):
    value = {"prefs": {"mail": {}}}
    for leaf in _LEAVES:
        *parents, name = leaf.split(".")
        inner = value
        for parent in parents:
            inner = inner[parent]
        if row.get(leaf) is not None:
            inner[name] = row[leaf]
    return value


def flat(value, prefix=""):
    row = {}
    for name, field in value.items():
        row |= flat(field, f"{prefix}{name}.") if isinstance(field, dict) else {prefix + name: field}
    return row


class Table:
    """`programs` has a store for each name."""

    def __init__(self, programs, name, rng):
        self.programs = programs
        self.name = name
        self.rng = rng
        self.rows = {key: {} for key in KEYS}
        self.writes = []
        self.since = max(programs["shop"].put(name, key, nested({})) for key in KEYS)

    def write(self, program, key):
        db = self.programs[program]
        before = self.rows[key]
        leaves = self.rng.sample(_LEAVES, self.rng.randint(1, 2))
        after = before | {leaf: self.rng.choice((None, *_VALUES)) for leaf in leaves}
        if self.rng.random() < 0.3:
            days = after[EXPIRY] = self.rng.choice((None, len(self.writes) + 1))
            db.put(self.name, key, nested(after), expires_in=days and days * _DAY_S)
        else:
            db.update(self.name, key, lambda _: nested(after), keep_expiry=True)
        self.writes.append(Write(db.get(self.name, key).revision, program, key, before, after))
        self.rows[key] = after

    def stored(self):
        db = self.programs["shop"]
        rows = {row.key: row for row in db.scan(self.name)}
        leaves = {key: flat(row.value) for key, row in rows.items()}
        for record in db.scan("neumann_expiry"):
            key = record.value["key"]
            if record.value["table"] == self.name and record.revision == rows[key].revision:
                leaves[key][EXPIRY] = round(record.value["seconds"] / _DAY_S)
        return exact(leaves)

    def merged(self, program, fields):
        """Return the rows after the merge, and the entries of the changes that are conflicts."""
        leaves = [leaf for leaf in (*_LEAVES, EXPIRY) if not fields or leaf.split(".")[0] in fields]
        rows = {key: dict(row) for key, row in self.rows.items()}
        conflicts = set()
        for key, row in rows.items():
            selected = [write for write in self.writes if (write.program, write.key) == (program, key)]
            selected = [write for write in selected if not fields or write.changed & set(leaves)]
            for leaf in leaves:
                older = [write for write in selected if leaf in write.changed]
                if not older:
                    continue
                first = last = older.pop()
                while older and same(older[-1].after, first.before, leaf):
                    first = older.pop()
                conflicts.update(write.entry for write in older)
                if same(row, last.after, leaf):
                    row[leaf] = first.before.get(leaf)
                elif not same(row, first.before, leaf) and not same(first.before, last.after, leaf):
                    conflicts.add(selected[-1].entry)
        return exact(rows), sorted(conflicts)
