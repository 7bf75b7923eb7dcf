"""The remedy for a log whose time is ahead of the clock ends that state.

With the `clock` fixture, setting `wall_s` steps the wall clock of an embedded store.
"""

import asyncio
import re
import shlex

import pytest

import neumann
from tests.support.cli import run_admin

pytestmark = pytest.mark.integration

DAY_S = 86_400


def test_the_printed_restore_ends_a_log_time_that_is_a_year_ahead(tmp_path, clock, monkeypatch):
    """Bug: no remedy ended it, because even a new cluster continued from the time of the old log."""
    data = tmp_path / "data"
    repository = tmp_path / "repo"
    (repository / "wal").mkdir(parents=True)

    async def write_while_the_clock_is_ahead():
        async with neumann.open(data, archive_command=f"cp %p {repository}/wal/%f") as db:
            await db.put("t", "before", 1)
            await db.wait_protected()
            clock.wall_s = 365 * DAY_S
            await db.put("t", "ahead", 1)
            clock.wall_s = 0
            await db.wait_protected()
            return (await db.status()).remedy

    async def write_and_read():
        async with neumann.open(data) as db:
            await db.put("t", "after", 1)
            return {row.key: row async for row in db.scan("t")}

    remedy = asyncio.run(write_while_the_clock_is_ahead())
    [command] = re.findall(r"neumann-admin (restore [^;\n]*)", remedy)
    restored = run_admin([*shlex.split(command), "--repo", repository, "--yes"], {}, monkeypatch)
    assert restored.code == 0, restored.err

    rows = asyncio.run(write_and_read())
    assert rows.keys() == {"before", "ahead", "after"}
    assert rows["after"].time_ns < rows["before"].time_ns + DAY_S * 10**9
