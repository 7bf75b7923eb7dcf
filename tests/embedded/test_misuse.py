"""Forks, cancellations and repeated opens end in a working store or a clear refusal."""

from __future__ import annotations

import asyncio
import itertools
import os
import shutil
import signal
import threading

import pytest

import neumann
import neumann.sync
from neumann.env import local
from neumann.env.io_thread import RealIoThread
from neumann.errors import BadInput, InUse
from tests.embedded.driving import run
from tests.support.apps import node_pid
from tests.support.polling import wait_until
from tests.support.process import command_line, open_files

pytestmark = pytest.mark.integration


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


@pytest.mark.parametrize("is_new", [False, True])
async def test_a_cancelled_open_leaves_no_file_open(tmp_path, monkeypatch, is_new):
    """It is cancelled during each piece of work that it gives to an I/O thread."""
    submit = RealIoThread.submit

    def submit_and_cancel(*arguments):
        submit(*arguments)
        if next(submitted) == step:
            opening.cancel()

    for step in itertools.count():
        path, submitted = tmp_path / str(step), itertools.count()
        if not is_new:
            async with neumann.open(path) as db:
                await db.put("t", "old", 1)
        with monkeypatch.context() as patch:
            patch.setattr(RealIoThread, "submit", submit_and_cancel)
            opening = asyncio.ensure_future(neumann.open(path))
            await asyncio.wait([opening])
        if not opening.cancelled():
            await opening.result().close()
            break
        async with neumann.open(path) as db:
            assert [row.key async for row in db.scan("t")] == ([] if is_new else ["old"])
        assert not [file for file in open_files(os.getpid()) if file.startswith(f"{path}/")], step
    assert step > 1


def test_an_empty_path_is_refused(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for shared in (False, True):
        with pytest.raises(BadInput):
            neumann.sync.open("", shared=shared).tables()
    assert not list(tmp_path.iterdir())


def test_a_path_like_may_hold_bytes(tmp_path):
    (tmp_path / "data").mkdir()
    [entry] = os.scandir(bytes(tmp_path))
    with neumann.sync.open(entry) as db:
        db.put("t", "k", 1)
    assert (tmp_path / "data" / "raft").is_dir()


def test_updates_that_nest_in_opposite_orders_do_not_deadlock(tmp_path):
    both_inside, entered = threading.Barrier(2), set()

    def update(row, other):
        def function(old):
            if row not in entered:
                entered.add(row)
                both_inside.wait(30)
                db.update("t", other, lambda old: (old or 0) + 1)
            return (old or 0) + 1

        db.update("t", row, function)

    with neumann.sync.open(tmp_path) as db:
        threads = [threading.Thread(target=update, args=rows, daemon=True) for rows in ("ab", "ba")]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(30)
        assert [row.value for row in db.scan("t")] == [2, 2]


def test_a_notebook_cell_can_run_again(tmp_path):
    code = """
import neumann.sync
for _ in range(3):
    db = neumann.sync.open("data")
    print(db.update("t", "runs", lambda old: (old or 0) + 1))
"""
    assert run(code, cwd=tmp_path).stdout.split() == ["1", "2", "3"]


def test_a_store_that_is_still_in_use_is_not_closed_for_another(tmp_path):
    with neumann.sync.open(tmp_path) as db:
        with pytest.raises(InUse):
            neumann.sync.open(tmp_path, batch_rows_max=3).tables()
        db.put("t", "k", 1)


def test_a_refusal_does_not_take_this_program_for_another_process(tmp_path):
    data, backups = tmp_path / "data", tmp_path / "backups"
    backups.mkdir()
    with neumann.sync.open(data) as db:
        db.put("t", "k", 1)
        db.backup(backups)
        with pytest.raises(InUse) as opening:
            neumann.sync.open(data, protect=backups)
        with pytest.raises(InUse) as restoring:
            neumann.Repository(backups).restore(data, until="latest")
        assert opening.value.detail["this_process"] and restoring.value.detail["this_process"]
        assert db.get("t", "k").value == 1


def test_the_remedy_works_if_the_holder_is_the_node_process_of_this_program(tmp_path):
    with neumann.sync.open(tmp_path, shared=True):
        plain = neumann.sync.open(tmp_path, batch_rows_max=50)
        with pytest.raises(InUse, match="close the store"), plain:
            pass
    with plain:
        plain.put("t", "k", 1)


def test_the_node_process_of_a_deleted_directory_leaves_its_successor_alone(tmp_path):
    data = tmp_path / "data"
    run('import neumann.sync, os; neumann.sync.open("data", shared=True); os._exit(0)', cwd=tmp_path)
    old = node_pid(data)
    os.kill(old, signal.SIGSTOP)  # so it outlives the next start on any machine
    try:
        shutil.rmtree(data)
        db = neumann.sync.open(data, shared=True)
        db.put("t", "k", 1)
    finally:
        os.kill(old, signal.SIGCONT)
    with db:
        wait_until(lambda: not command_line(old), "the old node process has ended")
        assert local.socket_address(data)
    with neumann.sync.open(data) as db:
        assert db.get("t", "k").value == 1
