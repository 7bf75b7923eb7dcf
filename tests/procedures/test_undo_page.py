"""Stages the incidents of docs/guides/undo.md in a running store, and repairs them as the page does.

A test that calls `follow` makes the mistake of one section, runs that section's commands, and compares the
rows with the good ones. The other tests check when the preview of a revert warns that the selected updates
are "mixed": they are not all alike, so some of them may be good.
"""

import json
import re
import shlex
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

import neumann
import neumann.sync
from tests.support.cluster import BIN, must, run
from tests.support.pages import DOCS, blocks
from tests.support.repositories import created

pytestmark = pytest.mark.integration

PAGE = DOCS / "guides/undo.md"
EXIT_BAD_INPUT = 2

# The page's example values, which `follow` replaces.
BOUNDS = re.compile(r"--from \d+ --to \d+")
RUN = re.compile(r"offboard\.py:\d+")

VARYING = re.compile(r"\d[\w:.,@-]*")
"""Counts, indexes, times and timelines, in which the output may differ from the page."""


@pytest.fixture
def db(tmp_path: Path) -> Iterator[neumann.sync.Store]:
    """An empty, protected store in `tmp_path`, whose writes have the writer name shop.py."""
    created(tmp_path / "backups")
    with open_as("shop.py", tmp_path) as store:
        yield store


@pytest.fixture(scope="module")
def shared_store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[neumann.sync.Store, Path]]:
    """A store and its data directory, for the tests that only preview a revert of their own writes."""
    directory = tmp_path_factory.mktemp("shared")
    created(directory / "backups")
    with open_as("shop.py", directory) as store:
        yield store, directory / "data"


def open_as(name: str, directory: Path) -> neumann.sync.Store:
    """Open the store in `directory` as a program with this writer name."""
    return neumann.sync.open(directory / "data", protect=directory / "backups", timeout_s=120, writer=name)


def shape(line: str) -> list[str]:
    """Return the words of a line of output, without the parts that may differ from the page."""
    return VARYING.sub("N", line.replace("<", "")).split()


def follow(section: str, directory: Path, since: int = 0, until: int = 0) -> None:
    """Run the blocks of a section, with these revisions as --from and --to.

    Asserts that each line of output on the page is printed.
    """
    section_blocks = [block for block in blocks(PAGE) if block.section == section]
    assert section_blocks, f"the page has no blocks under {section!r}"

    printed_runs: list[str] = []
    for block in section_blocks:
        if block.language == "python":
            must(["env", "-C", directory, sys.executable, "-c", block.text])
        elif block.language == "console":
            for step in block.text.split("$ neumann-admin ")[1:]:
                command, *shown = step.splitlines()
                if printed_runs:  # Like a reader, use the run that an earlier command has printed.
                    command = RUN.sub(printed_runs[0], command)
                words = shlex.split(BOUNDS.sub(f"--from {since} --to {until}", command))
                printed = must(["env", "-C", directory, BIN / "neumann-admin", *words])
                printed_runs += RUN.findall(printed)
                assert_printed(shown, printed)


def assert_printed(page_lines: list[str], printed: str) -> None:
    shapes = [shape(line) for line in printed.splitlines()]
    missing = [line for line in page_lines if line not in ("", "...") and shape(line) not in shapes]
    assert not missing, printed


def values(db: neumann.sync.Store, table: str) -> dict[str, object]:
    return {row.key: row.value for row in db.scan(table)}


@pytest.mark.release("procedures")
def test_undo_what_one_program_wrote(db: neumann.sync.Store, tmp_path: Path) -> None:
    rows = {str(number): {"tenant": number % 3} for number in range(60)}
    db.batch([neumann.Put(table, *row) for table in ("customers", "orders") for row in rows.items()])

    # The script deletes the rows of one tenant. In between, the shop deletes a customer on purpose.
    with open_as("offboard.py", tmp_path) as script:
        script.batch([neumann.Delete("customers", key) for key in list(rows)[::3]])
        db.delete("customers", "1")
        script.batch([neumann.Delete("orders", key) for key in list(rows)[::3]])

    follow("Undo what one program wrote", tmp_path)
    assert values(db, "orders") == rows
    del rows["1"]
    assert values(db, "customers") == rows


def test_a_field_was_overwritten(db: neumann.sync.Store, tmp_path: Path) -> None:
    orders = {str(1000 + number): {"total": 20 + number, "status": "new"} for number in range(100)}
    db.batch([neumann.Put("orders", key, order) for key, order in orders.items()])

    # The script zeroes 60 totals. The shop marks half of those orders as paid, and corrects one total.
    with open_as("reprice.py", tmp_path) as script:
        for number, key in enumerate(list(orders)[:60]):
            script.put("orders", key, orders[key] | {"total": 0})
            if number % 2:
                orders[key]["status"] = "paid"
                db.put("orders", key, orders[key] | {"total": 0})
    orders["1042"] |= {"total": 65}
    db.put("orders", "1042", orders["1042"])

    follow("A field was overwritten", tmp_path)
    assert values(db, "orders") == orders


@pytest.mark.release("procedures")
def test_start_from_the_damaged_field(db: neumann.sync.Store, tmp_path: Path) -> None:
    users = {
        str(number): {"role": "editor" if number % 4 else "viewer", "phone": "old"} for number in range(20)
    }
    since = db.batch([neumann.Put("users", key, user) for key, user in users.items()])

    # The site promotes the viewers correctly, but erases the role whenever it changes a phone number.
    with open_as("gunicorn", tmp_path) as site:
        for key, user in users.items():
            if user["role"] == "viewer":
                user["role"] = "editor"
                until = site.put("users", key, user)
            else:
                user["phone"] = "new"
                until = site.put("users", key, user | {"role": None})

    follow("Start from the damaged field", tmp_path, since, until)
    assert values(db, "users") == users


def migrate_postal_codes(db):
    """Turn postal codes into numbers by mistake. Every twentieth customer, also the first, moves instead.

    Returns the good orders, and the revisions before and after the mistake.
    """
    orders = {str(number): {"address": {"street": "Old", "zip": f"{number:05}"}} for number in range(200)}
    since = db.batch([neumann.Put("orders", key, order) for key, order in orders.items()])
    written = {key: {"address": {"street": "Old", "zip": int(key)}} for key in orders}
    for key in list(orders)[::20]:
        orders[key] = written[key] = {"address": {"street": "New", "zip": "99999"}}
    until = db.batch([neumann.Put("orders", key, order) for key, order in written.items()])
    return orders, since, until


@pytest.mark.release("procedures")
def test_nested_damage_is_found_and_repaired_from_the_shell(db, tmp_path):
    orders, since, _ = migrate_postal_codes(db)
    admin = ["env", "-C", tmp_path, BIN / "neumann-admin", "--data-dir", "data"]
    history = [*admin, "history", "orders", "--from", str(since)]

    # The summary names the nested field of the mistake.
    summary = must(history)
    assert "address.zip" in summary
    assert "address.street" not in summary
    assert run([*history, "--where", "address.zip=7"]).code == EXIT_BAD_INPUT  # Bug: it found no change.

    # A revert of all changes warns that they are mixed, whether it reads them from a file or from the log.
    lines = must([*history, "--format", "json"]).splitlines(keepends=True)
    (tmp_path / "all").write_text("".join(lines))
    (tmp_path / "bad.jsonl").write_text("".join(line for line in lines if '"New"' not in line))
    revert = [*admin, "revert", "--field", "address", "--format", "json"]
    assert json.loads(must([*revert, "--input", "all"]))["warnings"]
    [warning] = json.loads(must([*revert, "--from", str(since)]))["warnings"]

    # The warning ends with a narrower command, which repairs only the mistake.
    _, *words = shlex.split(warning.splitlines()[-1])
    advised = ["env", "-C", tmp_path, BIN / "neumann-admin", *words]
    assert "--field" in words
    assert not json.loads(must(advised))["warnings"]
    must([*advised, "--confirm"])
    assert values(db, "orders") == orders


@pytest.mark.parametrize(
    ("old", "expires_in", "options", "is_mixed"),
    [
        pytest.param(float("inf"), None, [], False, id="another old number"),
        pytest.param(None, None, ["--field", "total"], True, id="an old null"),
        pytest.param(
            None,
            None,
            ["--field", "total", "--where", "total=0"],
            False,
            id="an old null, selected with where",
        ),
        pytest.param(0, 3600, [], True, id="only the lifetime changes"),
    ],
)
def test_which_updates_are_alike(shared_store, old, expires_in, options, is_mixed):
    """The row "usual" changes from 5 to 0. The row "odd" changes from `old` to 0."""
    db, data_dir = shared_store
    db.put("orders", "usual", {"total": 5})
    since = db.put("orders", "odd", {"total": old})
    db.put("orders", "usual", {"total": 0})
    db.put("orders", "odd", {"total": 0}, expires_in=expires_in)

    revert = [BIN / "neumann-admin", "revert", "--data-dir", data_dir, "--format", "json"]
    preview = json.loads(must([*revert, "--from", str(since), *options]))
    assert (preview["planned"], bool(preview["warnings"])) == (2, is_mixed)


def multiply_totals(db):
    """Multiply totals by 100 by mistake. Every tenth order gets a correct discount instead.

    Returns the good orders, and the revisions before and after the mistake.
    """
    orders = {str(number): {"total": 20 + number, "discount": 0} for number in range(100)}
    since = db.batch([neumann.Put("orders", key, order) for key, order in orders.items()])
    for number, (key, order) in enumerate(orders.items()):
        if number % 10:
            until = db.put("orders", key, order | {"total": order["total"] * 100})
        else:
            order |= {"total": order["total"] - 5, "discount": 5}
            db.put("orders", key, order)
    return orders, since, until


def test_the_program_also_did_good_work(db, tmp_path):
    orders, since, until = multiply_totals(db)

    follow("The program also did good work", tmp_path, since, until)
    assert values(db, "orders") == orders


@pytest.mark.parametrize(
    ("good", "is_mixed"),
    [
        pytest.param({"total": 0, "coupon": "free"}, True, id="a further field"),
        pytest.param({"total": 0}, False, id="the same field"),
    ],
)
def test_where_does_not_hide_an_update_of_more_fields(shared_store, good, is_mixed):
    db, data_dir = shared_store
    since = db.batch([neumann.Put("orders", key, {"total": 5}) for key in ("bad", "good")])
    db.put("orders", "bad", {"total": 0})
    db.put("orders", "good", good)

    revert = [BIN / "neumann-admin", "revert", "--data-dir", data_dir, "--format", "json"]
    preview = json.loads(must([*revert, "--from", str(since), "--where", "total=0", "--field", "total"]))
    assert (preview["planned"], bool(preview["warnings"])) == (2, is_mixed)


def test_a_separate_write_to_another_field_causes_no_warning(shared_store, tmp_path):
    db, data_dir = shared_store
    since = db.batch([neumann.Put("orders", key, {"total": 5, "status": "new"}) for key in "ab"])
    db.batch([neumann.Put("orders", key, {"total": 0, "status": "new"}) for key in "ab"])
    db.put("orders", "b", {"total": 0, "status": "paid"})
    db.put("orders", "b", {"total": 1, "status": "paid"})

    admin = [BIN / "neumann-admin", "--data-dir", data_dir]
    must([*admin, "diff", "--from", str(since), "--output", tmp_path / "diff"])
    for source in (["--from", str(since)], ["--input", tmp_path / "diff"]):
        preview = json.loads(must([*admin, "revert", *source, "--field", "total", "--format", "json"]))
        assert (preview["planned"], preview["warnings"]) == (2, [])


def test_a_good_update_before_a_bad_one_causes_a_warning_in_a_file_too(shared_store, tmp_path):
    db, data_dir = shared_store
    since = db.put("orders", "a", {"total": 20, "discount": 0})
    db.put("orders", "a", {"total": 15, "discount": 5})
    db.put("orders", "a", {"total": 1500, "discount": 5})

    admin = [BIN / "neumann-admin", "--data-dir", data_dir, "--format", "json"]
    (tmp_path / "all").write_text(must([*admin, "history", "orders", "--from", str(since)]))
    for source in (["--from", str(since)], ["--input", tmp_path / "all"]):
        assert json.loads(must([*admin, "revert", *source, "--field", "total"]))["warnings"]


def test_rows_were_deleted(db: neumann.sync.Store, tmp_path: Path) -> None:
    customers = {str(number): {"active": number % 4 > 0} for number in range(20)}
    db.batch([neumann.Put("customers", key, customer) for key, customer in customers.items()])
    with open_as("cleanup.py", tmp_path) as job:
        job.delete_all("customers")

    follow("Rows were deleted", tmp_path)
    assert values(db, "customers") == {
        key: customer for key, customer in customers.items() if customer["active"]
    }


def transfer(tx: neumann.SyncTransaction, key: str, source: str, target: str, amount: int) -> None:
    """Move an amount between two accounts, and record the transfer under `key`."""
    tx.put("accounts", source, {"balance": tx.get("accounts", source).value["balance"] - amount})
    tx.put("accounts", target, {"balance": tx.get("accounts", target).value["balance"] + amount})
    tx.put("transfers", key, {"source": source, "target": target, "amount": amount})


@pytest.mark.release("procedures")
def test_transactions_were_wrong(db: neumann.sync.Store, tmp_path: Path) -> None:
    db.batch([neumann.Put("accounts", name, {"balance": 100}) for name in ("ann", "bob", "eve", "fees")])

    # The job charges two wrong fees. A good transfer from one of those accounts follows.
    with open_as("billing.py", tmp_path) as job:
        for key, source in (("t1", "ann"), ("t2", "bob")):
            job.transact(partial(transfer, key=key, source=source, target="fees", amount=30))
    db.transact(partial(transfer, key="t3", source="ann", target="eve", amount=5))

    follow("Transactions were wrong", tmp_path)
    [source] = [block.text for block in blocks(PAGE) if "db.transact" in block.text]
    must(["env", "-C", tmp_path, sys.executable, "-c", source])  # The page says that it may run again.
    balances = {row.key: row.value["balance"] for row in db.scan("accounts")}
    assert balances == {"ann": 95, "bob": 100, "eve": 105, "fees": 100}
    assert db.count("transfers") == 5  # three transfers, and two that reverse the fees
