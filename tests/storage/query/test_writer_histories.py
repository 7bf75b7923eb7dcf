"""After any seeded history of writers, SQL without a model invents no value, and its remedy gives the answer.

An application adds, renames and removes fields. Scripts write to its table with other defaults or with `Any`,
and so does a second model. The reference is the application's own model, which reads the stored rows.

Bug: SQL gave a row without a field the default of the last model that had declared that field.
"""

import random
import re
from collections import Counter
from decimal import Decimal
from typing import Any, NamedTuple

import pydantic
import pytest

from neumann.client.sql_params import sql_params
from neumann.client.typed import class_defaults, convert
from neumann.errors import BadInput
from neumann.storage.query.lookup import IndexCopy
from tests.storage.query.written import written_by
from tests.support.query_state import index_of, run_with

pytestmark = pytest.mark.integration

VALUES = {
    int: [0, 9, 70],
    str: ["new", "paid", "cancelled"],
    Decimal: [Decimal("0.25"), Decimal("9.50"), Decimal("100.00")],
}
STEPS = 8


class Field(NamedTuple):
    """A field as its owner has last declared it. `aliases` are its former names, newest first."""

    kind: type
    default: Any
    aliases: tuple[str, ...] = ()


def model_of(fields):
    declared = {}
    for name, (kind, default, aliases) in fields.items():
        alias = pydantic.AliasChoices(*aliases) if aliases else None
        declared[name] = kind | None, pydantic.Field(default, validation_alias=alias)
    return pydantic.create_model("Model", **declared)


class History:
    """The rows of one table, and the models that have written them, in order.

    Attributes:
        fields: Every field that the application or the second model has ever had.
        current: The names of the application's present fields.
    """

    def __init__(self, rng):
        self._rng = rng
        self.fields = {}
        self.current = []
        self.rows = {}
        self.writers = []

        steps = [
            self._add,
            self._rename,
            self._remove,
            self._change_default,
            self._script,
            self._second_model,
        ]
        for _ in range(STEPS):
            step = rng.choice(steps) if self.current else self._add
            step()

    def _add(self):
        self.current.append(self._new_field())
        self._deploy()

    def _rename(self):
        old_name = self._take_field()
        old = self.fields[old_name]
        name = f"f{len(self.fields)}"
        self.fields[name] = old._replace(aliases=(old_name, *old.aliases))
        self.current.append(name)
        self._deploy()

    def _remove(self):
        self._take_field()
        self._deploy()

    def _change_default(self):
        name = self._rng.choice(self.current)
        self.fields[name] = self.fields[name]._replace(default=self._default(self.fields[name].kind))
        self._deploy()

    def _script(self):
        """Change one field of one row, through a model that has no alias, and another default or none."""
        name = self._rng.choice(self.current)
        kind = self.fields[name].kind
        default = self._rng.choice([..., self._default(kind)])
        self.writers.append(model_of({name: Field(self._rng.choice([kind, Any]), default)}))
        self.rows[self._rng.choice(list(self.rows))][name] = self._stored_value(kind)

    def _second_model(self):
        self._insert([self._new_field()])

    def _deploy(self):
        """Insert a row as the application, and rewrite none, some or all of the others."""
        model = self._insert(self.current)
        share = self._rng.choice([0, 0, 0.5, 1])
        for key, row in self.rows.items():
            if self._rng.random() < share:
                # COALESCE would replace a stored None too, as the guide says.
                rewritten = class_defaults.dump(convert.load(model, row))
                self.rows[key] = {name: value for name, value in rewritten.items() if value is not None}

    def _insert(self, names):
        self.writers.append(model_of({name: self.fields[name] for name in names}))
        self.rows[f"k{len(self.rows)}"] = {name: self._stored_value(self.fields[name].kind) for name in names}
        return self.writers[-1]

    def _new_field(self):
        name, kind = f"f{len(self.fields)}", self._rng.choice(list(VALUES))
        self.fields[name] = Field(kind, self._default(kind))
        return name

    def _take_field(self):
        return self.current.pop(self._rng.randrange(len(self.current)))

    def _default(self, kind):
        return self._rng.choice([*VALUES[kind], None])

    def _stored_value(self, kind):
        return convert.dump_part(self._rng.choice(VALUES[kind]))


def computations(values, operand):
    """Return statements on the column {0}, each with its rows if the column has these values, by key."""
    filled = {key: value for key, value in values.items() if value is not None}
    counts = Counter(filled.values())
    statements = {
        "SELECT key FROM t WHERE {0} = :operand": [(key,) for key in filled if filled[key] == operand],
        "SELECT key FROM t WHERE {0} < :operand": [(key,) for key in filled if filled[key] < operand],
        "SELECT key FROM t WHERE {0} = {0} ORDER BY {0}, key": [
            (key,) for key in sorted(filled, key=filled.get)
        ],
        "SELECT COUNT({0}) FROM t GROUP BY {0} HAVING COUNT({0}) ORDER BY {0}": [
            (counts[value],) for value in sorted(counts)
        ],
    }
    if not isinstance(operand, str):
        statements["SELECT TOTAL({0}) FROM t"] = [(sum(filled.values()),)]
    return statements


def check_history(seed):
    """Query each field of one history. Return how many statements were answered, and how many refused."""
    rng = random.Random(seed)
    history = History(rng)
    view = written_by({"t": history.writers}, t=history.rows)
    entries = [index_of(view, "t", name) for name in history.fields if seed % 2]
    outcomes = Counter()

    def query(sql, **params):
        indexes = [IndexCopy("t", index, []) for index in entries]
        return run_with(view, sql, sql_params(params), indexes=indexes).rows

    for name, field in history.fields.items():
        # A listing shows what the row has under one of the field's names, or else NULL.
        stored = [
            (key, next((row[known] for known in (name, *field.aliases) if known in row), None))
            for key, row in history.rows.items()
        ]
        assert query(f"SELECT key, {name} FROM t") == stored, (seed, name)

        # Any other statement gives the answer of the field's owner, at once or by the refusal's remedy.
        owner = model_of({name: field})
        values = {key: getattr(convert.load(owner, row), name) for key, row in history.rows.items()}
        operand = rng.choice(VALUES[field.kind])
        for sql, expected in computations(values, operand).items():
            try:
                rows = query(sql.format(name), operand=operand)
                outcomes["answered"] += 1
            except BadInput as refusal:
                (advised,) = re.findall(r"COALESCE\(.*?\)", refusal.remedy)
                column = advised.replace("DEFAULT", ":default")
                rows = query(sql.format(column), operand=operand, default=field.default)
                outcomes["refused"] += 1
            assert rows == expected, (seed, name, sql)
    return outcomes


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(12), id="a few"),
        pytest.param(range(12, 300), id="many", marks=pytest.mark.release),
    ],
)
def test_a_reader_without_a_model_gets_no_value_that_a_row_lacks(seeds):
    outcomes = sum(map(check_history, seeds), Counter())

    assert outcomes["answered"] > 0
    assert outcomes["refused"] > 0
