"""`history TABLE` finds incidents beside ordinary traffic, and no mistyped name passes for "no change".

The command prints a summary, in which each line has a number of rows, the bounds `--from A --to B` of their
entries, and a description. `run(*words)` runs `neumann-admin` on the repository of the `Shop`.
"""

import json
import random
import re
import time

import pytest

import neumann
from neumann.client.rows import batch_of
from neumann.env.disk import RealDisk
from neumann.errors import BadInput
from neumann.format import command
from neumann.format.frame import Kind
from tests.support.histories import SECOND, Cluster

_LINE = re.compile(r"Z +([\d,]+) +--from (\d+) --to (\d+) +(.*)")
SCREEN_LINES = 24

ORDERS = 700
CUSTOMERS = 2300
ZEROED_ORDERS = 600
WRONG_TRANSFERS = 50
GUESTS = 4 * 30  # Each of the four periods of traffic creates and deletes 30 customers.


class Shop:
    """Writes a repository with an hour of traffic and three incidents, without a node.

    `incidents` has the exact bounds of each by name: the index before its first entry, and its last index.
    """

    def __init__(self, root):
        self.repo = root / "repo"
        self.cluster = Cluster.fresh(RealDisk(), str(root), 1, f"{self.repo}/wal")
        self.now_ns = time.time_ns() - 7200 * SECOND
        self.rng = random.Random(1)

        self.orders = {str(number): {"total": 5 + number, "seen": 0} for number in range(ORDERS)}
        self.customers = [f"c{number}" for number in range(CUSTOMERS)]
        self.write(0, *(neumann.Put("orders", key, order) for key, order in self.orders.items()))
        self.write(1, *(neumann.Put("customers", key, 1) for key in self.customers))
        self.write(1, neumann.Put("carts", neumann.key("ann", 7), 1), neumann.Put("carts", "plain", 1))

        self.incidents = {}
        for incident in (self.zero_totals, self.delete_all, self.wrong_transfers):
            self.traffic()
            indexes = incident()
            self.incidents[incident.__name__] = indexes[0] - 1, indexes[-1]
        self.traffic()
        self.cluster.seal()

    def write(self, seconds, *operations):
        """Write a batch `seconds` after the one before it, and return its index."""
        self.now_ns += round(seconds * SECOND)
        self.cluster.wall_ns = 0  # A frame is 1 ns after the one before it, if the clock is behind.
        self.cluster.now_ns = self.now_ns
        return self.cluster.write(Kind.DATA, [command.encode(batch_of(operations))]).last

    def update(self, seconds, key, **fields):
        self.orders[key] |= fields
        return self.write(seconds, neumann.Put("orders", key, self.orders[key]))

    def transfer(self, seconds):
        record = neumann.Put("transfers", str(self.now_ns), 1)
        return self.write(seconds, record, neumann.Put("balances", "ann", self.now_ns))

    def traffic(self):
        """Write ordinary changes of the same kinds as those of the incidents, seconds apart."""
        for _ in range(30):
            self.update(self.rng.uniform(1, 9), str(self.rng.randrange(700)), seen=self.now_ns)
            self.update(
                self.rng.uniform(1, 9), str(self.rng.randrange(ZEROED_ORDERS, ORDERS)), total=self.now_ns
            )
            self.transfer(self.rng.uniform(1, 9))
            guest = f"guest{self.now_ns}"
            self.write(1, neumann.Put("customers", guest, 1))
            self.write(self.rng.uniform(1, 9), neumann.Delete("customers", guest))

    def zero_totals(self):
        """Zero many totals quickly, with ordinary updates in between. Returns the indexes of the incident."""
        indexes = []
        for number in range(ZEROED_ORDERS):
            indexes.append(self.update(0.01, str(number), total=0))
            if number % 10 == 0:
                self.update(0.001, str(number), seen=self.now_ns)
        return indexes

    def delete_all(self):
        pages = [self.customers[start : start + 1000] for start in (0, 1000, 2000)]
        return [self.write(0.005, *(neumann.Delete("customers", key) for key in page)) for page in pages]

    def wrong_transfers(self):
        return [self.transfer(0.02) for _ in range(WRONG_TRANSFERS)]


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    return Shop(tmp_path_factory.mktemp("shop"))


@pytest.fixture
def run(admin, shop):
    return lambda *words: admin(*words, "--repo", shop.repo)


def summary_lines(ended):
    """Return {(since, until): (number of rows, description)} for the lines of a summary."""
    assert ended.code == 0, ended.err
    lines = _LINE.findall(ended.out)
    return {
        (int(since), int(until)): (int(rows.replace(",", "")), text) for rows, since, until, text in lines
    }


@pytest.mark.integration
@pytest.mark.parametrize(
    ("table", "incident", "rows", "word"),
    [
        ("orders", "zero_totals", ZEROED_ORDERS, "total=0"),
        ("customers", "delete_all", CUSTOMERS, "deleted"),
        ("transfers", "wrong_transfers", WRONG_TRANSFERS, "balances"),
    ],
)
def test_the_summary_has_the_exact_bounds_of_an_incident(run, shop, table, incident, rows, word):
    ended = run("history", table)

    counted_rows, text = summary_lines(ended)[shop.incidents[incident]]
    assert counted_rows == rows
    assert word in text
    assert len(ended.out.splitlines()) <= SCREEN_LINES


def test_updates_without_a_common_value_have_an_example(run, shop):
    since, until = shop.incidents["zero_totals"]
    lines = summary_lines(run("history", "orders", "--from", since, "--to", until))

    texts = [text for rows, text in lines.values() if rows > 1 and "seen" in text]
    assert texts
    for text in texts:
        new_value = int(re.search(r"-> (\d+)", text)[1])
        assert new_value in {order["seen"] for order in shop.orders.values()}


@pytest.mark.integration
def test_the_bounds_of_a_line_lead_down_to_single_entries(run, shop):
    since, until = shop.incidents["zero_totals"]
    rows = ZEROED_ORDERS

    # Each step splits the window into smaller lines, and continues with the largest of them.
    while rows > 1:
        lines = summary_lines(run("history", "orders", "--from", since, "--to", until))
        zeroed = {bounds: count for bounds, (count, text) in lines.items() if "total" in text}
        assert sum(zeroed.values()) == rows
        assert max(zeroed.values()) < rows
        since, until = max(zeroed, key=zeroed.get)
        rows = zeroed[since, until]

    assert until == since + 1


@pytest.mark.integration
def test_json_has_the_selected_changes(run, shop):
    lines = run("history", "orders", "--where", "total=0", "--format=json").out.splitlines()
    assert [json.loads(line)["key"] for line in lines] == [str(number) for number in range(ZEROED_ORDERS)]

    deletes = run("history", "customers", "--only=deleted", "--format=json").out.splitlines()
    assert len(deletes) == CUSTOMERS + GUESTS


@pytest.mark.parametrize(
    "words", [["total"], ["total>=0"], ["total==0"], ["a=1", "--where", "a=2"], ["a=1", "--only=expired"]]
)
def test_an_invalid_filter_is_refused(run, words):
    assert run("history", "orders", "--where", *words).code == BadInput.exit_code


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        pytest.param(("history", "cart"), "'carts'", id="table of a history"),
        pytest.param(("history", "cart", "plain"), "'carts'", id="table of a row"),
        pytest.param(
            ("diff", "--from=0", "--table=cart", "--table=transfers"), "'carts'", id="one of two tables"
        ),
        pytest.param(("history", "carts", '["ann", 7]'), "--key-json", id="tuple as a key"),
        pytest.param(
            ("diff", "--from=0", "--table=carts", "--prefix", '["ann"'),
            "--prefix-json",
            id="partial tuple as a prefix",
        ),
        pytest.param(("diff", "--from=0", "--prefix", '["ann"]'), "--prefix-json", id="tuple as a prefix"),
        pytest.param(("history", "carts", "--where", "totl=0"), "filter", id="field"),
    ],
)
def test_a_name_that_matches_nothing_is_pointed_out(run, words, hint):
    assert hint in run(*words).err


def test_a_tuple_prefix_selects_its_rows_and_an_idle_table_gets_no_note(run, shop):
    selected = run("diff", "--from=0", "--prefix-json", '["ann"]', "--format=json")
    assert selected.json["key"] == neumann.key("ann", 7)

    since, _ = shop.incidents["delete_all"]
    assert "note" not in run("history", "carts", "plain", "--from", since).err
