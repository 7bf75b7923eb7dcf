"""The columns of SELECT *: the same as if every row were read, for far less work.

A table has no schema, so any row can add a column. `all_fields(view, table, check)` finds them, and remembers
what it learned about each immutable table file. `check` raises when the time is over, and `never_cancel`
never does. `View(memtable, (), files)` is a store with these layers, whose files are ordered newest first.
"""

import gc
import random
import weakref
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from neumann.env.disk import RealDisk
from neumann.errors import BadInput, TooLarge
from neumann.format.command import pack_value, row_key, table_end
from neumann.format.names import table_name
from neumann.storage.query import columns, star
from neumann.storage.query.columns import COLUMNS_MAX, fields_of, fold_of
from neumann.storage.query.star import all_fields
from neumann.storage.store.table_reader import Table
from neumann.storage.store.view import View
from tests.storage.query.counting import Counting
from tests.support.query_state import State, never_cancel, rows_of
from tests.support.rows import Rows, in_order
from tests.support.tables import write_table
from tests.support.tiers import in_integration


def stored_rows(values: dict[int, Any], table: str = "t") -> Rows:
    """Return stored rows with these values, and the numbers as keys. None stands for a deleted row."""
    return {
        row_key(table, f"{number:04}"): (None if value is None else pack_value(value), 1, 1)
        for number, value in values.items()
    }


def table_file(directory: Path, rows: Rows) -> Table:
    """Write the rows to a table file with small blocks, and open it."""
    ref = write_table(RealDisk(), str(directory), in_order(rows), 256)
    return Table(RealDisk(), str(directory / table_name(ref.digest)), ref)


def timeout_after(checks: int):
    """Return a `check` that raises TooLarge after this many calls."""
    remaining = iter(range(checks))

    def check() -> None:
        if next(remaining, None) is None:
            raise TooLarge("out of time")

    return check


def fields_by_reading_every_row(view: View, table: str) -> list[str]:
    """Return the expected columns, computed in the slow and obvious way."""
    rows = [fields_of(packed) for _, (packed, _, _) in view.scan(row_key(table, ""), table_end(table))]

    spellings: dict[str, list[str]] = {}
    for field in dict.fromkeys(field for row in rows for field in row if "\0" not in field):
        spellings.setdefault(fold_of(field), []).append(field)

    # Spellings that differ in case are one column, unless some row has two of them.
    expected = []
    for alike in spellings.values():
        are_in_one_row = any(len(row.keys() & alike) > 1 for row in rows)
        expected += alike if are_in_one_row else alike[:1]
    return expected


def random_value(rng: random.Random, rare_fields: list[str]) -> Any:
    """Return mostly {"a": 1} or a deletion, and sometimes rare fields or a value without fields."""
    if rng.random() < 0.1:
        return dict.fromkeys(rng.sample(rare_fields, rng.randint(0, 2)), 1)
    return rng.choices([{"a": 1}, None, "not a map", {1: 2}], [100, 50, 1, 1])[0]


@pytest.mark.parametrize("seed", [*range(10), *in_integration(range(10, 40))])
def test_the_columns_are_those_of_a_full_scan_after_any_writes_and_timeouts(tmp_path, seed):
    rng = random.Random(seed)
    rare_fields = rng.sample([*"bcdefghAB", "", "key", "_key", "value", "x\0"], 5)
    numbers = range(rng.choice([8, 150]))

    files = []
    memtable = {}
    for _ in range(10):
        # Write some rows, and sometimes flush them to a new file.
        for table in rng.sample(["t", "tt"], rng.randint(1, 2)):
            written = rng.sample(numbers, rng.randint(1, len(numbers)))
            memtable |= stored_rows({number: random_value(rng, rare_fields) for number in written}, table)
        if rng.random() < 0.4:
            files, memtable = [table_file(tmp_path, memtable), *files], {}

        # Check the whole store, and an older state that shares its files. A search that timed out comes
        # first.
        for view in (View(dict(memtable), (), files), View({}, (), files[1:])):
            for table in ("t", "tt"):
                with suppress(TooLarge):
                    all_fields(view, table, timeout_after(rng.randrange(3)))
                assert all_fields(view, table, never_cancel) == fields_by_reading_every_row(view, table)


def test_a_field_is_found_in_every_level_of_a_store(tmp_path):
    state = State()
    fields = [f"field{number}" for number in range(40)]
    for number, field in enumerate(fields):
        state.put("t", f"{number:02}", {field: 1})

    assert all_fields(state.view(tmp_path), "t", never_cancel) == fields


def test_a_later_row_with_both_spellings_makes_them_two_columns(tmp_path):
    file = table_file(tmp_path, stored_rows({1: {"a": 1}, 2: {"A": 1}}))
    assert all_fields(View({}, (), [file]), "t", never_cancel) == ["a"]
    assert all_fields(View(stored_rows({3: {"A": 1, "a": 1}}), (), [file]), "t", never_cancel) == ["a", "A"]


def test_a_repeated_statement_decodes_few_rows_even_if_a_field_was_added_late(tmp_path, monkeypatch):
    """Bug: each statement decoded the whole table."""
    values = {number: {"total": number} for number in range(2000)} | {1900: {"late": 1}}
    file = table_file(tmp_path, stored_rows(values))
    sql = "SELECT * FROM t WHERE key = '0007'"
    rows_of(View({}, (), [file]), sql)  # This first run searches the file.

    decoded = []
    real_unpack = columns.unpack_value
    monkeypatch.setattr(columns, "unpack_value", lambda packed: decoded.append(packed) or real_unpack(packed))
    view = Counting(View(stored_rows({1000: {"new": 1}}), (), [file]))

    # After key, revision and time come the columns total, new and late.
    assert [row[3:] for row in rows_of(view, sql)] == [(7, None, None)]
    assert 0 < len(decoded) < 20
    assert view.rows < 100


def test_statements_that_time_out_among_deleted_rows_make_progress(tmp_path):
    written = table_file(tmp_path, stored_rows({number: {"a": 1} for number in range(1000)}))
    deleted = table_file(tmp_path, stored_rows(dict.fromkeys(range(10, 1000))))

    results = []
    for _ in range(100):
        with suppress(TooLarge):
            results.append(all_fields(View({}, (), [deleted, written]), "t", timeout_after(2)))

    # The first attempts time out, but each continues the work of the earlier ones.
    assert 0 < len(results) < 100
    assert results[0] == ["a"]


def test_too_many_fields_are_not_remembered_and_count_only_while_their_row_lives(tmp_path):
    wide = {f"id{number}": 1 for number in range(COLUMNS_MAX)}
    file = table_file(tmp_path, stored_rows({1: {"a": 1}, 2: wide}))

    with pytest.raises(BadInput):
        all_fields(View({}, (), [file]), "t", never_cancel)
    assert not star._searches[file]["t"].starts

    # Once the wide row is deleted, the search succeeds.
    assert all_fields(View(stored_rows({2: None}), (), [file]), "t", never_cancel) == ["a"]


def test_nothing_is_kept_of_an_absent_table_or_of_a_file_that_is_no_longer_used(tmp_path):
    file = table_file(tmp_path, stored_rows({1: {"a": 1}}))
    assert all_fields(View({}, (), [file]), "t", never_cancel) == ["a"]
    assert all_fields(View({}, (), [file]), "absent", never_cancel) == []
    assert star._searches[file].keys() == {"t"}

    reference = weakref.ref(file)
    del file
    gc.collect()
    assert reference() is None


def test_a_subquery_with_a_star_sees_the_fields_of_the_outer_table(tmp_path):
    """Bug: such a field was refused as "no such column", unless it was qualified."""
    state = State()
    state.put("orders", "a", {"wanted": 1})
    state.put("items", "b", {"id": 1})

    sql = "SELECT key FROM orders WHERE EXISTS (SELECT * FROM items WHERE id = wanted)"
    assert rows_of(state.view(tmp_path), sql) == [("a",)]
