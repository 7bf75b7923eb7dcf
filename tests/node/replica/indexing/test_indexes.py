"""The life of an index of `find`: its build beside writes, the memory limit, and a snapshot install.

An index is a cache in memory. The first query for a table and a set of fields builds it, so `count(node,
a=0)` builds one on the field "a". The gauge `index_builds_total` counts the builds.

The tests run in a simulated cluster, a `World`, in virtual time. Most use `on_one_node`, whose table "t"
begins with ROWS rows of the value {"a": 0, "b": 0}.
"""

import asyncio
import itertools
import math
from dataclasses import replace
from functools import partial
from random import Random

import pytest

from neumann.errors import BadInput, TooLarge
from neumann.format.command import DELETE, PUT, encode_batch, pack_value
from neumann.format.find import make_query
from neumann.node.reads.finding import Freshness, NotReady
from neumann.node.replica.indexing import cold_lookups, index, indexes
from tests.sim.keeping import form
from tests.sim.settings import make_config
from tests.sim.world import World

pytestmark = pytest.mark.integration

ROWS = 600
WAITING = Freshness(stale=False, since=None, wait_s=20.0)  # A linearizable query that waits for its index.


def configure(node_id, peers, random, _, index_bytes_max=160_000):
    """Return settings with memory for one index on ROWS rows and its changes, and no spare log."""
    config = make_config(node_id, peers, random, False)
    limits = replace(config.limits, index_bytes_max=index_bytes_max)
    return replace(config, limits=limits, wal=replace(config.wal, retain_entries=0, segment_bytes_max=8192))


async def write_all(node, value):
    """Set both fields of all ROWS rows to `value`, in one batch."""
    packed = pack_value({"a": value, "b": value})
    await node.write(encode_batch([(PUT, "t", f"{n:04}", None, packed) for n in range(ROWS)]))


async def count(node, freshness=WAITING, **where):
    """Count the rows of "t" whose fields have these values."""
    return await node.finding.count(make_query("t", where), freshness)


def on_one_node(scenario, **limits):
    """Run `scenario(node)` on a single simulated node, after `write_all(node, 0)`."""

    async def script():
        process, node = (await form(world)).running
        await process.call(write_all(node, 0))
        await process.call(scenario(node))

    with World("indexes", node_count=1, configure=partial(configure, **limits)) as world:
        world.loop.run(script())


def test_a_page_from_disk_has_no_row_that_has_stopped_matching():
    async def scenario(node):
        for value in range(20):
            await node.snapshot()  # This moves the rows to the disk.
            assert await count(node, a=value) == ROWS

            # Read a page while a batch changes every row. It may be short, but must have no changed row.
            page = node.finding.page(make_query("t", {"a": value}), ROWS, WAITING)
            (rows, _), _ = await asyncio.gather(page, write_all(node, value + 1))
            assert {packed for _, packed, _, _ in rows} <= {pack_value({"a": value, "b": value})}

    on_one_node(scenario)


def test_callers_share_a_build_and_see_whole_batches():
    async def read(node):
        """Read all rows by the index, and check that they are from the same batch."""
        rows, _ = await node.finding.page(make_query("t", {}, order_by="a"), ROWS, WAITING)
        assert len(rows) == ROWS
        assert len({packed for _, packed, _, _ in rows}) == 1

    async def scenario(node):
        with pytest.raises(NotReady):
            await count(node, WAITING._replace(wait_s=0), a=0)

        # Sixteen concurrent callers cause one build.
        await asyncio.gather(*(read(node) for _ in range(16)))
        assert node.gauges()["index_builds_total"] == 1

        # Readers beside a writer never see half a batch.
        async with asyncio.TaskGroup() as group:
            for value in range(1, 17):
                group.create_task(read(node))
                await write_all(node, value)
        assert await count(node, a=16) == ROWS

    on_one_node(scenario)


def test_a_build_ends_beside_an_import():
    async def keep_writing(node):
        for value in itertools.count(1):
            await write_all(node, value)

    async def scenario(node):
        writers = [asyncio.create_task(keep_writing(node)) for _ in range(2)]
        # Each query ends, although the rows never stop changing.
        for _ in range(3):
            assert await count(node, missing=0) == 0
        for writer in writers:
            assert writer.cancel()

    on_one_node(scenario)


def test_the_indexes_of_many_tables_follow_one_batch():
    async def scenario(node):
        tables = [f"t{number}" for number in range(12)]
        for rows in range(3):
            for table in tables:
                assert await node.finding.count(make_query(table, {"a": 1}), WAITING) == rows
            puts = [(PUT, table, str(rows), None, pack_value({"a": 1})) for table in (*tables, "other")]
            await node.write(encode_batch(puts))

    on_one_node(scenario)


def test_a_new_index_does_not_measure_all_others(monkeypatch):
    """Bug: a find in each of 3,000 tables cost 26 times as much as in 300."""
    tables = 50
    measured = []
    measure = index.Index.size_bytes.fget
    monkeypatch.setattr(index.Index, "size_bytes", property(lambda one: measured.append(one) or measure(one)))

    async def scenario(node):
        for number in range(tables):
            assert await node.finding.count(make_query(f"t{number}", {"a": 1}), WAITING) == 0

    on_one_node(scenario)

    assert tables <= len(measured) < 5 * tables


def test_a_table_is_counted_by_any_index_that_it_has():
    async def scenario(node):
        assert await count(node) == ROWS
        assert node.gauges()["index_builds_total"] == 0

        # Once an index on any field exists, a count uses it, and includes rows without that field.
        await count(node, missing=0)
        await node.write(encode_batch([(PUT, "t", "new", None, pack_value("not a map"))]))
        begun_s = asyncio.get_running_loop().time()
        assert await count(node, WAITING._replace(stale=True, wait_s=0)) == ROWS + 1
        assert asyncio.get_running_loop().time() == begun_s, "a scan takes simulated time"

        await node.write(encode_batch([(DELETE, "t", f"{n:04}", None, None) for n in range(ROWS)]))
        assert await count(node) == 1

    on_one_node(scenario)


def test_a_malformed_request_builds_nothing():
    async def scenario(node):
        valid_query = make_query("t", {"a": 0})
        [field] = valid_query.fields
        # Each list has one defect in each item: in a field, in the query, in the extensions, or in the rest.
        fields = [
            field._replace(names=()),
            field._replace(names=([],)),
            field._replace(kind="money"),
            field._replace(default=bytes(10_000)),
        ]
        queries = [
            None,
            valid_query._replace(table="t\0"),
            valid_query._replace(low=""),
            valid_query._replace(fields=[field] * 33),
        ]
        queries += [valid_query._replace(fields=[bad_field]) for bad_field in fields]
        requests = [(query, 1, *WAITING) for query in queries]
        prefixes = (
            [],
            7,
            ["text"],
            [b"other"],
            [valid_query.low, valid_query.low + b"longer"],
            [valid_query.low, b"\0"],
        )
        extensions = [{"unknown": 1}, {"order_types": -1}, *({"one_of": one_of} for one_of in prefixes)]
        requests += [(valid_query, 1, *WAITING, extension) for extension in extensions]
        requests += [
            (),
            (valid_query, 0, *WAITING),
            (valid_query, 1, False, None, math.nan),
            (valid_query, 1, False, "", 1),
        ]

        for params in requests:
            with pytest.raises(BadInput):
                await node.call("find", params)
        assert node.gauges()["index_builds_total"] == 0

    on_one_node(scenario)


def test_only_an_unused_index_makes_room(monkeypatch):
    monkeypatch.setattr(indexes, "IDLE_S", 3 * indexes.IN_USE_S)  # An idle node's ticks cost CPU time too.

    async def scenario(node):
        assert await count(node, a=0) == ROWS
        # A second index does not fit beside one that is in use, and is tried only once.
        for _ in range(3):
            with pytest.raises(TooLarge) as caught:
                await count(node, a=0, b=0)
            assert caught.value.detail["setting"] == "index_bytes_max"
            assert await count(node, a=0) == ROWS
        assert node.gauges()["index_builds_total"] == 2

        # When the first is no longer in use, the second replaces it.
        await asyncio.sleep(max(indexes.IN_USE_S, indexes.RETRY_S) + 1)
        assert await count(node, a=0, b=0) == ROWS
        assert node.gauges()["indexes"] == {"ready": 1, "building": 0}

        # An idle index is dropped.
        await asyncio.sleep(indexes.IDLE_S + 2 * indexes.IN_USE_S)
        assert node.gauges()["index_bytes"] == 0

    on_one_node(scenario, index_bytes_max=80_000)


def test_an_index_is_dropped_once_its_upkeep_exceeds_a_build():
    async def put(node, key):
        await node.write(encode_batch([(PUT, "t", key, None, pack_value({"a": 1}))]))

    async def scenario(node):
        # Single writes with occasional queries keep the index.
        for number in range(300):
            await put(node, f"{number:04}")
            if number % 50 == 49:
                assert await count(node, a=1) == number + 1
        assert node.gauges()["index_builds_total"] == 1

        # A batch that changes every row drops it.
        await write_all(node, 2)
        assert node.gauges()["index_bytes"] == 0
        assert await count(node, a=2) == ROWS

    on_one_node(scenario)


@pytest.mark.parametrize("callers", [1, 40])
def test_cold_lookups_of_a_text_share_a_scan_and_do_not_wait_for_the_build(monkeypatch, callers):
    """A cold lookup is a query for a text that arrives before its index is ready. A table scan serves it."""
    monkeypatch.setattr(cold_lookups, "_MATCHES_MAX", 10)
    monkeypatch.setattr(cold_lookups, "_PAGE_ROWS", 1)
    scans = []
    scan = cold_lookups.ColdLookups.scan

    def counted_scan(*args):
        scans.append(1)
        return scan(*args)

    monkeypatch.setattr(cold_lookups.ColdLookups, "scan", counted_scan)

    async def look_up(node, number):
        assert await count(node, WAITING._replace(stale=True), a=f"u{number}") == 1
        assert node.gauges()["indexes"] == {"ready": 0, "building": 1}

    async def scenario(node):
        # 100 rows have a unique text in "a". The text "u0" is also in every "b", where it must not match.
        values = [{"a": f"u{n}" if n < 100 else "common", "b": "u0"} for n in range(ROWS)]
        await node.write(
            encode_batch([(PUT, "t", f"{n:04}", None, pack_value(value)) for n, value in enumerate(values)])
        )

        await asyncio.gather(*(look_up(node, number) for number in range(callers)))
        assert len(scans) == 1

        # Later lookups see a new row, and a text with more than _MATCHES_MAX matches is counted correctly.
        await node.write(encode_batch([(PUT, "t", "new", None, pack_value({"a": "u0"}))]))
        assert await asyncio.gather(count(node, a="u0"), count(node, a="common")) == [2, ROWS - 100]

    on_one_node(scenario)


@pytest.mark.parametrize("seed", range(2))
def test_a_statement_sees_one_state_in_an_index_and_in_its_view(seed, monkeypatch):
    monkeypatch.setattr(index, "_STEP_BYTES", 8)  # Each batch then needs a round of several steps.
    random = Random(seed)
    # One SQL statement lists the matching keys twice: by the index, and by a scan, which "+a" forces.
    by_index = "SELECT group_concat(key) FROM t WHERE a = ?1"
    sql = f"SELECT ({by_index}), ({by_index.replace('a = ', '+a = ')})"

    async def write(node):
        for _ in range(12):
            keys = [f"{n:04}" for n in random.sample(range(40), 8)]
            puts = [(PUT, "t", key, None, pack_value({"a": random.randrange(3)})) for key in keys[1:]]
            await node.write(encode_batch([(DELETE, "t", keys[0], None, None), *puts]))
            await asyncio.gather(read(node), count(node, a=1), read(node, turns=3))

    async def read(node, turns=0):
        for _ in range(turns):
            await asyncio.sleep(0)
        [(looked_up, scanned)] = (await node.query(sql, [random.choice([1, 2])], stale=True)).rows
        assert looked_up == scanned

    async def scenario(node):
        await asyncio.gather(count(node, a=0), read(node))
        writer = asyncio.create_task(write(node))
        while not writer.done():
            await read(node)
            await asyncio.sleep(random.random() / 20)
        await writer

    on_one_node(scenario)


def test_statements_build_no_index_and_keep_only_one_that_they_use():
    async def scenario(node):
        sql = "SELECT count(*) FROM t WHERE a = 1 AND b = 0"
        await node.query(sql, [])
        assert node.gauges()["index_builds_total"] == 0

        # `find` builds indexes on "a" and "b". The statement then keeps using the first.
        assert [await count(node, a=1), await count(node, b=0)] == [0, ROWS]
        for _ in range(2):
            await asyncio.sleep(indexes.IN_USE_S)
            assert (await node.query(sql, [])).rows == [(0,)]
        await count(node, c=0)  # This evicts the index that was used least recently.
        await count(node, a=1)
        # Those on "a", "b" and "c". The first was not rebuilt.
        assert node.gauges()["index_builds_total"] == 3
        assert node.gauges()["indexes"] == {"ready": 2, "building": 0}

    on_one_node(scenario, index_bytes_max=110_000)


def test_a_snapshot_install_drops_the_indexes():
    async def script():
        leading = await form(world)
        away = next(machine for machine in world.machines if machine is not leading)
        at_leader, leader = leading.running
        at_follower, follower = away.running
        await at_leader.call(write_all(leader, 0))
        assert await at_follower.call(count(follower, a=0)) == ROWS
        old_replica = follower.replica

        # The follower is cut off until the leader has dropped the log that it lacks.
        world.network.isolate(away.name, (machine.name for machine in world.machines))
        for value in range(1, 6):
            await at_leader.call(write_all(leader, value))
            await at_leader.call(leader.snapshot())
            await asyncio.sleep(3)
        world.network.heal()

        await world.until(lambda: follower.replica not in (None, old_replica), 20, "it installs a snapshot")
        # The next query builds the index again, from the new rows.
        assert await at_follower.call(count(follower, a=5)) == ROWS
        assert follower.host.metrics.index_builds == 2

    with World("indexes", configure=configure) as world:
        world.loop.run(script())
