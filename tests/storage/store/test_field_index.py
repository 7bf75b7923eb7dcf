"""An index that was loaded in bulk equals one that was filled row by row."""

from random import Random

import pytest

from neumann.format.command import pack_value
from neumann.format.find import make_query
from neumann.storage.store.field_index import FieldIndex


@pytest.mark.parametrize("rows", [0, 3, 20_000])
@pytest.mark.parametrize("order_by", ["a", "-a"])
def test_a_bulk_load_equals_single_additions(rows, order_by):
    random = Random(rows)
    query = make_query("t", {}, order_by=order_by)
    keys = [f"{n:05}é" for n in range(rows)]
    values = [
        pack_value({"a": random.choice([random.random(), f"{n % 7}\0", str(n), None])}) for n in range(rows)
    ]
    values[1:3] = [pack_value(1), b"\x81\x90\x01"][:rows]  # not a map, and a map that Python cannot hold
    loaded, added = FieldIndex(query.fields), FieldIndex(query.fields)
    for start in range(0, rows, 1000):
        loaded.load(keys[start : start + 1000], values[start : start + 1000])
    list(loaded.finish_load())
    for key, value in zip(keys, values, strict=True):
        added.add(key, value)
    for key in [*keys[:1500], "", "new"]:
        value = random.choice([None, pack_value({"a": -1})]) if key < "00100" or key == "new" else None
        loaded.replace(key, value)
        added.replace(key, value)
    assert loaded.select(query, rows + 2) == added.select(query, rows + 2)
    assert (loaded.rows, loaded.size_bytes) == (added.count(query), added.size_bytes)
