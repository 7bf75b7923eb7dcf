"""`history TABLE` finds incidents beside ordinary traffic, and no mistyped name passes for "no change"."""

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


class Shop:
    """An hour of traffic with three incidents. `incidents` has their exact bounds."""

    def __init__(self, root):
        self.repo = root / "repo"
        self.cluster = Cluster.fresh(RealDisk(), str(root), 1, f"{self.repo}/wal")
        self.now_ns = time.time_ns() - 7200 * SECOND
        self.rng = random.Random(1)
        self.orders = {str(number): {"total": 5 + number, "seen": 0} for number in range(700)}
        self.customers = [f"c{number}" for number in range(2300)]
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
        for _ in range(30):
            self.update(self.rng.uniform(1, 9), str(self.rng.randrange(700)), seen=self.now_ns)
            self.update(self.rng.uniform(1, 9), str(self.rng.randrange(600, 700)), total=self.now_ns)
            self.transfer(self.rng.uniform(1, 9))
            guest = f"guest{self.now_ns}"
            self.write(1, neumann.Put("customers", guest, 1))
            self.write(self.rng.uniform(1, 9), neumann.Delete("customers", guest))

    def zero_totals(self):
        indexes = []
        for number in range(600):
            indexes.append(self.update(0.01, str(number), total=0))
            if number % 10 == 0:
                self.update(0.001, str(number), seen=self.now_ns)
        return indexes

    def delete_all(self):
        pages = [self.customers[start : start + 1000] for start in (0, 1000, 2000)]
        return [self.write(0.005, *(neumann.Delete("customers", key) for key in page)) for page in pages]

    def wrong_transfers(self):
        return [self.transfer(0.02) for _ in range(50)]


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    return Shop(tmp_path_factory.mktemp("shop"))


@pytest.fixture
def run(admin, shop):
    return lambda *words: admin(*words, "--repo", shop.repo)


def groups(ended):
    """The rows and the description of each line, by its bounds."""
    assert ended.code == 0, ended.err
    lines = _LINE.findall(ended.out)
    return {
        (int(since), int(until)): (int(rows.replace(",", "")), text) for rows, since, until, text in lines
    }


@pytest.mark.integration
@pytest.mark.parametrize(
    ("table", "incident", "rows", "word"),
    [
        ("orders", "zero_totals", 600, "total=0"),
        ("customers", "delete_all", 2300, "deleted"),
        ("transfers", "wrong_transfers", 50, "balances"),
    ],
)
def test_the_summary_has_the_exact_bounds_of_an_incident(run, shop, table, incident, rows, word):
    ended = run("history", table)
    found, text = groups(ended)[shop.incidents[incident]]
    assert found == rows
    assert word in text
    assert len(ended.out.splitlines()) <= 24


def test_updates_without_a_common_value_have_an_example(run, shop):
    since, until = shop.incidents["zero_totals"]
    lines = groups(run("history", "orders", "--from", since, "--to", until))
    texts = [text for rows, text in lines.values() if rows > 1 and "seen" in text]
    assert texts
    for text in texts:
        new_value = int(re.search(r"-> (\d+)", text)[1])
        assert new_value in {order["seen"] for order in shop.orders.values()}


@pytest.mark.integration
def test_the_bounds_of_a_line_lead_down_to_single_entries(run, shop):
    (since, until), rows = shop.incidents["zero_totals"], 600
    while rows > 1:
        lines = groups(run("history", "orders", "--from", since, "--to", until))
        zeroed = {bounds: count for bounds, (count, text) in lines.items() if "total" in text}
        assert sum(zeroed.values()) == rows > max(zeroed.values())
        (since, until), rows = max(zeroed.items(), key=lambda line: line[1])
    assert until == since + 1


@pytest.mark.integration
def test_json_has_the_selected_changes(run, shop):
    lines = run("history", "orders", "--where", "total=0", "--format=json").out.splitlines()
    assert [json.loads(line)["key"] for line in lines] == [str(number) for number in range(600)]
    assert len(run("history", "customers", "--only=deleted", "--format=json").out.splitlines()) == 2420


@pytest.mark.parametrize(
    "words", [["total"], ["total>=0"], ["total==0"], ["a=1", "--where", "a=2"], ["a=1", "--only=expired"]]
)
def test_an_invalid_filter_is_refused(run, words):
    assert run("history", "orders", "--where", *words).code == BadInput.exit_code


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        (("history", "cart"), "'carts'"),
        (("history", "cart", "plain"), "'carts'"),
        (("diff", "--from=0", "--table=cart", "--table=transfers"), "'carts'"),
        (("history", "carts", '["ann", 7]'), "--key-json"),
        (("diff", "--from=0", "--table=carts", "--prefix", '["ann"'), "--prefix-json"),
        (("diff", "--from=0", "--prefix", '["ann"]'), "--prefix-json"),
        (("history", "carts", "--where", "totl=0"), "filter"),
    ],
)
def test_a_name_that_matches_nothing_is_pointed_out(run, words, hint):
    assert hint in run(*words).err


def test_a_tuple_prefix_selects_its_rows_and_an_idle_table_gets_no_note(run, shop):
    selected = run("diff", "--from=0", "--prefix-json", '["ann"]', "--format=json")
    assert selected.json["key"] == neumann.key("ann", 7)
    assert "note" not in run("history", "carts", "plain", "--from", shop.incidents["delete_all"][0]).err
