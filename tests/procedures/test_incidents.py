"""One `revert --writer` repairs each of six mistakes, although good writes surround it.

A `Shop` writes random good changes, and keeps a model of the rows as they would be without the mistake. Each
"incident" is a function that makes one mistake under its own writer name, and returns the options of the
revert. Afterwards the store must equal the model. A row is identified by the pair (table, key).
"""

import itertools
import json
import random
from contextlib import ExitStack

import pytest

import neumann
import neumann.sync
from tests.support.cli import run_admin
from tests.support.ports import free_ports
from tests.support.repositories import created
from tests.support.tiers import in_release

pytestmark = pytest.mark.integration

TABLES = ("customers", "orders", "invoices")
STAMPS = ("updated_at", "version")
"""Fields that every write changes. The comparison ignores them."""
ROWS = 40
"""The initial number of rows in each table."""

# The changes that `Shop.write` takes, besides any function from the old value to the new one.
DELETE = None
UNCHANGED = dict


class Shop:
    """An application (`app`) with three tables. `programs` is the ExitStack that closes its connections.

    Attributes:
        expected: The rows as they would be without the mistake, and without STAMPS.
        _stored: The rows as they really are.
    """

    def __init__(self, address, seed, programs):
        self.rng = random.Random(seed)
        self.expected = {}
        self._stored = {}
        self._address = address
        self._programs = programs
        self._numbers = itertools.count(1)
        self.app = self.start("shop.py")
        for table in TABLES:
            self.app.delete_all(table)
            self._insert(table, ROWS)

    def start(self, name):
        """Connect a new run of a program with this writer name."""
        return self._programs.enter_context(neumann.sync.connect(self._address, timeout_s=60, writer=name))

    def rows(self, *tables):
        """Return the rows of these tables that exist both with and without the mistake."""
        return [row for row in self._stored if row[0] in tables and row in self.expected]

    def write(self, program, rows, change, intended=UNCHANGED):
        """Let `program` apply `change` to the rows in one batch. The model gets `intended` instead."""
        rows = [row for row in rows if row in self._stored]
        for row in rows:
            for values, function in ((self._stored, change), (self.expected, intended)):
                old = values.pop(row)
                if function is not DELETE:
                    values[row] = function(old)
        self._send(program, rows)

    def trade(self, writes, fields=("name", "phone", "consent", "total", "status")):
        """Make random good writes: a few inserts and deletes, and otherwise updates of these fields."""
        for _ in range(writes):
            table = self.rng.choice(("customers", "orders"))
            row = self.rng.choice(self.rows(table))
            roll = self.rng.random()
            if roll < 0.1:
                self._insert(self.rng.choice(TABLES), 1)
            elif roll < 0.17:
                self.write(self.app, [row], DELETE, intended=DELETE)
            else:
                field = self.rng.choice([name for name in fields if name in self.expected[row]])
                change = setting(**{field: next(self._numbers)})
                self.write(self.app, [row], change, intended=change)

    def wrong_rows(self):
        """Return the rows in which the store differs from the model."""
        actual = {
            (table, row.key): without(row.value, *STAMPS) for table in TABLES for row in self.app.scan(table)
        }
        return [row for row in actual | self.expected if actual.get(row) != self.expected.get(row)]

    def _insert(self, table, count):
        rows = {}
        for number in itertools.islice(self._numbers, count):
            fields = ("name", "phone", "consent") if table == "customers" else ("total", "status")
            common = {"tenant": self.rng.randrange(4), "active": self.rng.random() < 0.6}
            rows[table, str(number)] = dict.fromkeys(fields, number) | common
        self._stored |= rows
        self.expected |= rows
        self._send(self.app, rows)

    def _send(self, program, rows):
        """Write these rows of `_stored` with new stamps, and delete those that it lacks."""
        operations = []
        for row in rows:
            if value := self._stored.get(row):
                stamps = {"updated_at": next(self._numbers), "version": value.get("version", 0) + 1}
                self._stored[row] = value | stamps
                operations.append(neumann.Put(*row, self._stored[row]))
            else:
                operations.append(neumann.Delete(*row))
        if operations:
            program.batch(operations)


def setting(**fields):
    """Return a change that sets these fields."""
    return lambda value: value | fields


def without(value, *fields):
    return {name: item for name, item in value.items() if name not in fields}


def run_script(shop, name, rows, change, batch_rows=1):
    """Let a new program make the mistaken `change` in batches, with good writes in between."""
    script = shop.start(name)
    for start in range(0, len(rows), batch_rows):
        shop.write(script, rows[start : start + batch_rows], change)
        shop.trade(batch_rows)


# Each incident returns the options of its revert. {last} stands for the program run that began last.


def a_script_zeroes_totals(shop):
    run_script(shop, "reprice.py", shop.rows("orders"), setting(total=0))
    return "--writer reprice.py"


def a_migration_loses_the_field_that_it_renames(shop):
    def rename(value):
        return without(value, "phone") | {"mobile": None}

    run_script(shop, "migrate.py", shop.rows("customers"), rename, batch_rows=10)
    return "--writer migrate.py"


def an_old_instance_drops_a_field_with_each_good_write(shop):
    old = shop.start("shop.py")
    for number in range(1, ROWS):
        good = setting(name=-number)
        row = shop.rng.choice(shop.rows("customers"))
        shop.write(old, [row], lambda value, good=good: without(good(value), "consent"), intended=good)
        shop.trade(2)
    return "--writer {last} --field consent"


def the_wrong_tenant_is_removed(shop):
    rows = [row for row in shop.rows(*TABLES) if shop.expected[row]["tenant"] == 3]
    run_script(shop, "offboard.py", rows, DELETE)
    return "--writer offboard.py"


def a_cleanup_deletes_active_customers_too(shop):
    for _ in range(3):
        job = shop.start("cleanup.py")
        for _ in range(7):
            row = shop.rng.choice(shop.rows("customers"))
            shop.write(job, [row], DELETE, intended=UNCHANGED if shop.expected[row]["active"] else DELETE)
            shop.trade(2)
    return "--writer cleanup.py --only deleted --where active=true"


def a_migration_runs_twice_at_once(shop):
    """The first run converts each total correctly. The second converts it again, ten rows later."""

    def to_cents(value):
        return value | {"total": value["total"] * 100}

    first, second = shop.start("to_cents.py"), shop.start("to_cents.py")
    rows = shop.rows("orders")
    for position, row in enumerate(rows):
        shop.write(first, [row], to_cents, intended=to_cents)
        if position >= 10:
            shop.write(second, [rows[position - 10]], to_cents)
        shop.trade(1, fields=("name", "status"))
    return "--writer {last}"


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    """A protected store that all cases share, with its address and its data directory."""
    root, address = tmp_path_factory.mktemp("shop"), f"127.0.0.1:{free_ports(1)[0]}"
    with neumann.sync.open(root / "data", protect=created(root / "repo"), listen=address, timeout_s=60) as db:
        yield db, address, root / "data"


@pytest.mark.parametrize("seed", [1, *in_release("campaigns", [2, 3])])
@pytest.mark.parametrize(
    "incident",
    [
        a_script_zeroes_totals,
        a_migration_loses_the_field_that_it_renames,
        an_old_instance_drops_a_field_with_each_good_write,
        the_wrong_tenant_is_removed,
        a_cleanup_deletes_active_customers_too,
        a_migration_runs_twice_at_once,
    ],
)
def test_one_revert_repairs_it(store, tmp_path, monkeypatch, incident, seed):
    db, address, data_dir = store
    common_options = ("--data-dir", data_dir, "--from", db.index())  # Ignore the writes of earlier cases.

    def admin(*words):
        ended = run_admin((*words, *common_options), {}, monkeypatch)
        assert ended.code == 0, ended.err
        return ended.out

    with ExitStack() as programs:
        shop = Shop(address, seed, programs)
        shop.trade(20)
        options = incident(shop)
        shop.trade(60)
        assert shop.wrong_rows()

        last = json.loads(admin("history", "--format=json").splitlines()[-1])["writer"]
        undo = "--undo-file", tmp_path / "undo.jsonl"
        admin("revert", *options.format(last=last).split(), "--skip-conflicts", "--confirm", *undo)

        assert not shop.wrong_rows()
