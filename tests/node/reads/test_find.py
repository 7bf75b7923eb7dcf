"""`find` and `count` agree with a scan that is filtered and sorted in Python, whatever is stored and written.

Both use an index that the store builds on demand for the fields of a query.
"""

import asyncio
import math
from random import Random

import pytest

import neumann
from neumann import Delete, Put
from neumann.errors import Unavailable

pytestmark = pytest.mark.integration

SCALARS = [None, False, True, -1.5, 0, 1, 1.0, 2**63, 2**63 + 1, math.nan, "", "a", "a\0", "é", b"a"]


MISSING = (0, 0)
"""The sort key of a field that a row does not have. It comes before all others."""


def sort_key(value):
    """Return (the rank of its type, a comparable value), in the documented order of values."""
    if value is None:
        return 1, 0
    if isinstance(value, list):
        return 7, 0
    if isinstance(value, float) and math.isnan(value):
        return 4, 0
    return {bool: 2, int: 3, float: 3, str: 5, bytes: 6}[type(value)], value


def field_key(row, name):
    """Return the sort key of this field of the row."""
    if isinstance(row.value, dict) and name in row.value:
        return sort_key(row.value[name])
    return MISSING


def random_write(random):
    """Return a put of two of the fields a, b and c, or sometimes a delete or a value without fields."""
    key = str(random.randrange(6000))
    value = {name: random.choice([*SCALARS, [1]]) for name in random.sample("abc", 2)}
    return random.choices([Put("t", key, value), Delete("t", key), Put("t", key, 1)], weights=[8, 2, 1])[0]


def within_bound(rows, order_by, option, bound):
    """Return the rows that `start=bound` or `stop=bound` selects. They have the bound's type."""
    bound_key = sort_key(bound)
    same_type = [row for row in rows if field_key(row, order_by)[0] == bound_key[0]]
    if option == "stop":
        return [row for row in same_type if field_key(row, order_by) < bound_key]
    return [row for row in same_type if field_key(row, order_by) >= bound_key]


async def check_random_query(db, rows, random):
    """Draw a query step by step, narrow `rows` to its expected result, and compare that with the store's."""
    # Require values for up to two fields.
    where = {name: random.choice(SCALARS) for name in "ab"[: random.randrange(3)]}
    rows = [row for row in rows if all(field_key(row, name) == sort_key(where[name]) for name in where)]
    assert await db.count("t", where) == len(rows)

    # Choose an order and a limit.
    order_by = random.choice([None, "a", "b"])
    options = {"order_by": order_by, "reverse": random.random() < 0.5, "limit": random.choice([None, 1, 20])}
    rows.sort(key=lambda row: (field_key(row, order_by), row.key), reverse=options["reverse"])

    # Sometimes continue after one of the rows, as a later page does.
    if rows and random.random() < 0.5:
        position = random.randrange(len(rows))
        options["after"] = rows[position]
        rows = rows[position + 1 :]

    # Bound the ordering field on up to two sides, by numbers or by strings.
    bounds = random.choice([[-2, 0, 1.0, 2**63 + 1], ["", "a", "b"]])
    for option in random.sample(["start", "stop"], random.randrange(3) if order_by else 0):
        options[option] = random.choice(bounds)
        rows = within_bound(rows, order_by, option, options[option])

    actual = [(row.key, row.revision) async for row in db.find("t", where, **options)]
    expected = [(row.key, row.revision) for row in rows[: options["limit"]]]
    assert actual == expected, (where, options)


@pytest.mark.release
async def test_generated_writes_and_queries(tmp_path):
    random = Random(0)
    async with neumann.open(tmp_path, shared=False, timeout_s=60) as db:
        for batch_size in (30, 5, 5000, 1, 500, 50):
            await db.batch([random_write(random) for _ in range(batch_size)])
            if batch_size == 50:
                await db.snapshot()
            rows = [row async for row in db.scan("t")]
            for _ in range(40):
                await check_random_query(db, rows, random)

        await db.delete_all("t")
        assert [row async for row in db.find("t", order_by="a")] == []


async def test_an_index_follows_an_expiry(tmp_path):
    async with neumann.open(tmp_path, shared=False, timeout_s=60) as db:
        await db.batch([Put("t", key, {"a": 1}) for key in ("kept", "expired")])
        assert await db.count("t", {"a": 1}) == 2

        await db.put("t", "expired", {"a": 1}, expires_in=0.5)
        await db.count("t", {"a": 1})  # The index takes the put now, so only the expiry can remove the row.
        while await db.get("t", "expired"):
            await asyncio.sleep(0.05)

        assert [row.key async for row in db.find("t", {"a": 1})] == ["kept"]


async def test_a_timeout_reports_the_progress_of_the_build(tmp_path):
    async with neumann.open(tmp_path, shared=False, timeout_s=60) as db:
        await db.batch([Put("t", str(n), {"a": 1}) for n in range(5000)])

        # The second reading of the clock is past the timeout of 60 s.
        context = db.transport.context
        clock = context.monotonic_s
        context.monotonic_s = iter([0.0, 61.0]).__next__
        with pytest.raises(Unavailable) as caught:
            await db.count("t", {"a": 1})
        context.monotonic_s = clock

        assert "rows" in caught.value.detail
        assert await db.count("t", {"a": 1}) == 5000
