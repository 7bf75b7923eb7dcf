"""`find` and `count` on 1,000,000 rows and on 10,000, beside sqlite3 with an index, and what indexes cost."""

from __future__ import annotations

import asyncio
import re
import sqlite3
import time
from collections import defaultdict
from contextlib import closing
from functools import partial
from random import Random
from statistics import median
from typing import Any

from bench.harness.filled import key
from bench.harness.measured import Measured
from bench.harness.single import BATCH_ROWS, Single, single
from bench.harness.stage import OURS, THEIRS, Stage
from neumann import one_of
from neumann.client import Client, Put

_ROWS = 1_000_000
_ROWS_QUICK = 50_000
_SMALL_ROWS = 10_000
_TEAMS = 1000
_CALLS = 1000
_FEED_TEAMS = 100
_FEED_ROWS = 20
_LIST_PAGES = 30
_WRITTEN_ROWS = 40_000
_POLL_SHARE = 0.04
"""Of the time so far. Frequent polls would add to the CPU time of a slow build."""
_MEANINGS = {
    "lookup_growth": "time of a lookup in the large table over that in the small one",
    "count_growth": "the same for a count",
    "lookup_in_gets": "time of a lookup over that of an uncached get",
    "feed_share": "time of a feed with one_of over that with a call for each of its 100 values",
}


def measure(stage: Stage) -> Measured:
    """One round is enough, because the calls that are compared alternate."""
    rows = _ROWS_QUICK if stage.quick else _ROWS
    figures = {OURS: asyncio.run(_ours(stage, rows)), THEIRS: _sqlite(stage, rows)}
    return Measured.of_ratios("find", _MEANINGS, [figures], "sqlite3")


def _user(number: int) -> dict[str, Any]:
    """The addresses are unique, and not in key order."""
    return {"email": f"user{number * 2_654_435_761 % 2**32}@example.org", "team": number % _TEAMS}


async def _ours(stage: Stage, rows: int) -> dict[str, float]:
    figures = {}
    async with single(stage.root / "find") as node:
        await _fill(node.db, "small", _SMALL_ROWS)
        await _fill(node.db, "large", rows)
        figures["write_without_index_cpu_us"] = await _write_cpu_us(node, "large")
        await node.restart()
        resident = _metric(node, "process_resident_memory_bytes")
        figures |= await _cold_times(node)
        figures["index_bytes_per_row"] = _metric(node, "neumann_index_bytes") / rows
        figures["resident_bytes_per_row"] = (_metric(node, "process_resident_memory_bytes") - resident) / rows
        figures["write_with_index_cpu_us"] = await _write_cpu_us(node, "large")
        figures["write_to_other_table_cpu_us"] = await _write_cpu_us(node, "other")
        figures |= await _read_times(node.db, {"small": _SMALL_ROWS, "large": rows})
        await node.restart()  # A third index on the large table would not fit beside the others.
        figures |= await _list_page_times(node.db, rows)
    figures["feed_share"] = figures["feed_us"] / figures["feed_by_calls_us"]
    figures["lookup_growth"] = figures["lookup_large_us"] / figures["lookup_small_us"]
    figures["count_growth"] = figures["count_large_us"] / figures["count_small_us"]
    figures["lookup_in_gets"] = figures["lookup_large_us"] / figures["get_large_us"]
    return figures


async def _cold_times(node: Single) -> dict[str, float]:
    """Both times begin with the first lookup after a start, so that of the build includes the lookup."""
    cpu_s = _metric(node, "process_cpu_seconds_total")
    begun_s = time.perf_counter()
    await _lookup(node.db, "large", 0)
    figures = {"first_lookup_s": time.perf_counter() - begun_s}
    figures["first_lookup_cpu_s"] = _metric(node, "process_cpu_seconds_total") - cpu_s
    while _metric(node, 'neumann_indexes{state="building"}'):
        await asyncio.sleep((time.perf_counter() - begun_s) * _POLL_SHARE)
    figures["build_s"] = time.perf_counter() - begun_s
    figures["build_cpu_s"] = _metric(node, "process_cpu_seconds_total") - cpu_s
    return figures


async def _fill(db: Client, table: str, rows: int) -> None:
    for start in range(0, rows, BATCH_ROWS):
        await db.batch([Put(table, key(n), _user(n)) for n in range(start, start + BATCH_ROWS)])


async def _write_cpu_us(node: Single, table: str) -> float:
    """The node's CPU time for each row of a batch, including the work that follows the response."""
    await node.settle()
    before_s = _metric(node, "process_cpu_seconds_total")
    await _fill(node.db, table, _WRITTEN_ROWS)
    await node.settle()
    return (_metric(node, "process_cpu_seconds_total") - before_s) / _WRITTEN_ROWS * 1e6


async def _read_times(db: Client, sizes: dict[str, int]) -> dict[str, float]:
    """Medians for random rows. They are read twice, and only the second pass finds them all in memory."""
    times = defaultdict(list)
    for suffix in ("first_us", "us"):
        random = Random(0)
        for _ in range(_CALLS):
            for table, rows in sizes.items():
                for name, call in (("lookup", _lookup), ("count", _count), ("get", _get)):
                    begun_s = time.perf_counter()
                    await call(db, table, random.randrange(rows))
                    times[f"{name}_{table}_{suffix}"].append((time.perf_counter() - begun_s) * 1e6)
    return {name: median(each) for name, each in times.items()}


async def _list_page_times(db: Client, rows: int) -> dict[str, float]:
    """Medians for the first 20 rows of 100 teams, and for the number of all rows."""
    times = defaultdict(list)
    for page in range(_LIST_PAGES):
        teams = _teams_of(page)
        expected = await _feed_by_calls(db, teams)  # Both ways then find their rows in memory.
        for name, call, result in (
            ("feed_us", partial(_feed, db, one_of(teams)), expected),
            ("feed_by_calls_us", partial(_feed_by_calls, db, teams), expected),
            ("count_table_us", partial(db.count, "large"), rows),
        ):
            begun_s = time.perf_counter()
            assert await call() == result
            times[name].append((time.perf_counter() - begun_s) * 1e6)
    return {name: median(each) for name, each in times.items()}


def _teams_of(page: int) -> list[int]:
    return Random(page).sample(range(_TEAMS), _FEED_TEAMS)


async def _feed(db: Client, team: object) -> list[str]:
    rows = db.find("large", {"team": team}, order_by="email", limit=_FEED_ROWS)
    return [row.value["email"] async for row in rows]


async def _feed_by_calls(db: Client, teams: list[int]) -> list[str]:
    feeds = await asyncio.gather(*(_feed(db, team) for team in teams))
    return sorted(email for feed in feeds for email in feed)[:_FEED_ROWS]


async def _lookup(db: Client, table: str, number: int) -> None:
    assert [row.key async for row in db.find(table, {"email": _user(number)["email"]})] == [key(number)]


async def _count(db: Client, table: str, number: int) -> None:
    assert await db.count(table, {"team": number % _TEAMS})


async def _get(db: Client, table: str, number: int) -> None:
    assert await db.get(table, key(number))


def _metric(node: Single, name: str) -> float:
    return float(re.findall(rf"(?m)^{name} (\S+)", node.member.must_request("GET", "/metrics"))[0])


def _sqlite(stage: Stage, rows: int) -> dict[str, float]:
    """It runs in this process, so its calls have no round trip."""
    with closing(sqlite3.connect(stage.root / "find.sqlite")) as db:
        with db:
            db.execute("CREATE TABLE users (key TEXT PRIMARY KEY, email TEXT, team INTEGER)")
            users = ((key(n), *_user(n).values()) for n in range(rows))
            db.executemany("INSERT INTO users VALUES (?, ?, ?)", users)
        begun_s = time.perf_counter()
        db.execute("CREATE INDEX by_email ON users (email)")
        figures = {"build_s": time.perf_counter() - begun_s}
        db.execute("CREATE INDEX by_team ON users (team)")
        db.execute("CREATE INDEX feed ON users (team, email)")
        sample = [_user(number) for number in Random(0).sample(range(rows), _CALLS)]
        marks = ", ".join("?" * _FEED_TEAMS)
        feed = f"SELECT * FROM users WHERE team IN ({marks}) ORDER BY email LIMIT {_FEED_ROWS}"
        statements: list[tuple[str, str, list[Any]]] = [
            ("lookup_large_us", "SELECT * FROM users WHERE email = :email", sample),
            ("count_large_us", "SELECT count(*) FROM users WHERE team = :team", sample),
            ("feed_us", feed, [_teams_of(page) for page in range(_LIST_PAGES)]),
            ("count_table_us", "SELECT count(*) FROM users", [()] * _LIST_PAGES),
        ]
        for name, sql, calls in statements:
            times = []
            for params in calls:
                begun_s = time.perf_counter()
                assert db.execute(sql, params).fetchall()
                times.append((time.perf_counter() - begun_s) * 1e6)
            figures[name] = median(times)
    return figures
