"""The remedy for a log whose time is ahead of the clock ends that state.

With the `clock` fixture, setting `wall_s` steps the wall clock of an embedded store.
"""

import asyncio
import re
import shlex

import pytest

import neumann
from neumann.errors import BeyondArchive
from neumann.format.times import time_text
from tests.support.cli import run_admin

pytestmark = pytest.mark.integration

DAY_S = 86_400


def test_the_printed_restore_ends_a_log_time_that_is_a_year_ahead(tmp_path, clock, monkeypatch):
    """Bug: no remedy ended it, because even a new cluster continued from the time of the old log.

    The restore also keeps the writes that were not archived before the store stopped.
    """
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

    async def write_without_archiving():
        async with neumann.open(data) as db:
            await db.put("t", "unarchived", 1)

    async def write_and_read():
        async with neumann.open(data) as db:
            await db.put("t", "after", 1)
            return {row.key: row async for row in db.scan("t")}

    remedy = asyncio.run(write_while_the_clock_is_ahead())
    asyncio.run(write_without_archiving())
    [command] = re.findall(r"neumann-admin (restore [^;\n]*)", remedy)
    restored = run_admin([*shlex.split(command), "--repo", repository, "--yes"], {}, monkeypatch)
    assert restored.code == 0, restored.err

    rows = asyncio.run(write_and_read())
    assert rows.keys() == {"before", "ahead", "unarchived", "after"}
    assert rows["after"].time_ns < rows["before"].time_ns + DAY_S * 10**9


def test_a_new_cluster_refuses_a_time_at_which_its_own_clock_was_wrong(tmp_path, clock):
    """Bug: the unreliable range began at the future time of the original, and so had no time at all."""
    old, new = neumann.Repository(tmp_path / "old-repo"), neumann.Repository(tmp_path / "new-repo")
    old.create()
    (tmp_path / "new-repo" / "wal").mkdir(parents=True)

    async def back_up_a_year_ahead():
        clock.wall_s = 365 * DAY_S
        async with neumann.open(tmp_path / "old") as db:
            await db.put("t", "ahead", 1)
            await db.backup(tmp_path / "old-repo")
        clock.wall_s = 0

    async def write_an_hour_ahead():
        clock.wall_s = 3600
        async with neumann.open(tmp_path / "new", archive_command=f"cp %p {tmp_path}/new-repo/wal/%f") as db:
            await db.backup(tmp_path / "new-repo", init=True)
            await db.transport.request("op.archive_check", ({"begin": True},))
            await db.backup(tmp_path / "new-repo")
            await db.put("new", "first", 1)
            await db.put("new", "second", 1)
            clock.wall_s = 0
            await db.put("t", "corrected", 1)
            await db.wait_protected()
            return [row.time_ns async for row in db.scan("new")]

    asyncio.run(back_up_a_year_ahead())
    old.restore(tmp_path / "new", until="latest", as_new_cluster=True)
    first_ns, second_ns = asyncio.run(write_an_hour_ahead())

    with pytest.raises(BeyondArchive) as refused:
        new.restore(tmp_path / "restored", until=time_text((first_ns + second_ns) // 2))
    assert refused.value.detail["reason"] == "clock_skew"
