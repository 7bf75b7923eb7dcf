"""`FieldIndex`, the in-memory index of a table's rows by a field: bulk loads, copies and memory use.

The rows here are maps with the field "a". An index is filled by `add` for each row, or by `load` and
`finish_load`. `replace(key, None)` removes a row.
"""

import tracemalloc
from random import Random

import pytest

from neumann.format.command import pack_value
from neumann.format.find import make_query
from neumann.storage.store.field_index import FieldIndex
from tests.support.tiers import in_integration


@pytest.mark.parametrize("rows", [0, 3, *in_integration([20_000])])
@pytest.mark.parametrize("order_by", ["a", "-a"])
def test_a_bulk_load_equals_single_additions(rows, order_by):
    # Rows whose field is a float, a repeated string, a unique string or null.
    random = Random(rows)
    query = make_query("t", {}, order_by=order_by)
    keys = [f"{n:05}é" for n in range(rows)]
    values = [
        pack_value({"a": random.choice([random.random(), f"{n % 7}\0", str(n), None])}) for n in range(rows)
    ]
    values[1:3] = [pack_value(1), b"\x81\x90\x01"][:rows]  # not a map, and a map that Python cannot hold

    # Fill one index in bulk, and the other row by row.
    loaded, added = FieldIndex(query.fields), FieldIndex(query.fields)
    for start in range(0, rows, 1000):
        loaded.load(keys[start : start + 1000], values[start : start + 1000])
    list(loaded.finish_load())
    for key, value in zip(keys, values, strict=True):
        added.add(key, value)

    # Make the same changes to both: remove many rows, and replace a few of the first ones.
    for key in [*keys[:1500], "", "new"]:
        may_be_replaced = key < "00100" or key == "new"
        value = random.choice([None, pack_value({"a": -1})]) if may_be_replaced else None
        loaded.replace(key, value)
        added.replace(key, value)

    assert loaded.select(query, rows + 2) == added.select(query, rows + 2)
    assert loaded.rows == added.count(query)
    assert loaded.size_bytes == added.size_bytes
    assert groups_of(loaded) == groups_of(added)


def groups_of(index):
    """Return the index's entries, grouped by the types in which their fields are stored."""
    return sorted((types, list(group)) for types, group in index.by_stored_types())


def index_of(query, rows):
    """Return a bulk-loaded index of these rows, which map keys to packed values."""
    index = FieldIndex(query.fields)
    keys = tuple(sorted(rows))
    index.load(keys, tuple(rows[key] for key in keys))
    list(index.finish_load())
    return index


def test_an_index_and_its_copies_change_independently():
    random = Random(0)
    query = make_query("t", {}, order_by="a")
    rows = {f"{n:05}": pack_value({"a": n}) for n in range(3000)}
    versions = [(index_of(query, rows), rows)]

    # Copy an index, and change either it or the copy. The ranges are large enough to split and empty its
    # chunks.
    for start, stop in ((3000, 5500), (900, 2100), (0, 500), (2000, 3500)):
        index, rows = random.choice(versions)
        versions.append((index.copy(), rows.copy()))
        index, rows = random.choice([(index, rows), versions[-1]])
        # Remove the rows of the range that exist, and add the others.
        for key in map("{:05}".format, range(start, stop)):
            if not rows.pop(key, None):
                rows[key] = pack_value({"a": random.choice([1, 1, 1.0, "1"])})
            index.replace(key, rows.get(key))

    # Each version equals a fresh index of its rows, also after the earlier versions were released.
    for index, rows in versions:
        expected = index_of(query, rows)
        assert index.select(query, 10_000) == expected.select(query, 10_000)
        assert groups_of(index) == groups_of(expected)
        while index.release_some():
            pass


def test_an_index_keeps_each_row_once_and_counts_its_memory():
    rows = {f"{n:036}": pack_value({"a": f"{n:036}"}) for n in range(10_000)}

    tracemalloc.start()
    try:
        index = index_of(make_query("t", {}, order_by="a"), rows)
        allocated, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert allocated < 160 * len(rows)
    assert index.size_bytes == pytest.approx(allocated, rel=0.15)
