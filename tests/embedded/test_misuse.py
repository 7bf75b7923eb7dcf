"""Forks, cancellations and repeated opens end in a working store or a clear refusal."""

from __future__ import annotations

import asyncio

import pytest

import neumann
import neumann.sync
from tests.embedded.test_in_process import run


@pytest.mark.parametrize("shared", [False, True])
def test_a_forked_child_can_not_write_through_its_parents_event_loop(tmp_path, shared):
    code = f"""
import asyncio, os, neumann
from neumann.errors import Unavailable
run = asyncio.new_event_loop().run_until_complete
db = run(neumann.open("data", shared={shared}).__aenter__())
for number in range(50):
    run(db.put("t", "parent", number))
if not (child := os.fork()):
    try:
        run(db.put("t", "child", 1))
    except Unavailable:
        os._exit(0)
    os._exit(1)
assert os.waitpid(child, 0)[1] == 0
run(db.put("t", "parent", "last"))
run(db.close())
"""
    run(code, cwd=tmp_path)
    with neumann.sync.open(tmp_path / "data") as db:
        assert [(row.key, row.value) for row in db.scan("t")] == [("parent", "last")]


@pytest.mark.parametrize("turns", range(1, 7))
async def test_a_cancelled_close_releases_the_directory(tmp_path, turns):
    db = await neumann.open(tmp_path)
    await db.put("t", "k", 1)
    closing = asyncio.create_task(db.close())
    for _ in range(turns):
        await asyncio.sleep(0)
    closing.cancel()
    await asyncio.wait([closing])
    async with neumann.open(tmp_path) as db:
        assert (await db.get("t", "k")).value == 1
