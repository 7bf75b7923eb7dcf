"""An application of a shared store reads flushed rows from the table files, and leaves the rest to the node.

A get that succeeds while the node process is `suspended` has needed no request. The tests read each key only
once where that matters, because a second get would be served by the row cache.
test_cache_linearizability.py runs this path under faults.
"""

import asyncio
import os
import random
import shutil
import signal
import threading
from pathlib import Path

import pytest

import neumann
import neumann.sync
from neumann.client.row_cache import MISS
from neumann.embedded import table_files
from neumann.env import linux
from neumann.env.disk import FileByPath
from neumann.errors import BadInput, Corrupt, Unavailable
from neumann.format import rpc
from neumann.format.change_page import STATE, id_of
from tests.embedded.driving import run_program, suspended
from tests.support.apps import App, cluster_settings, node_pid
from tests.support.page_cache import has_page_cache
from tests.support.polling import wait_until

pytestmark = pytest.mark.integration

KEYS = [f"{number:03}" for number in range(300)]
PROBE = "~"
"""A key after all others. A lookup of it reads no block."""


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    """Provide a closed store in which each of KEYS has the value "flushed", in one table file."""
    data = tmp_path_factory.mktemp("table_files") / "data"
    with neumann.sync.open(data) as db:
        db.batch([neumann.Put("t", key, "flushed") for key in KEYS])
        db.snapshot()
    return data


@pytest.fixture
def data(original, tmp_path, monkeypatch):
    """Provide a copy of that store. Its applications ask for the current files at each miss."""
    monkeypatch.setattr(table_files, "_MISSES_PER_UPDATE", 1)
    monkeypatch.setattr(table_files, "_PAUSE_S", 0)
    monkeypatch.setattr(table_files, "_PAUSE_AFTER_ERROR_S", 0)
    return shutil.copytree(original, tmp_path / "data")


def open_shared(data, **options):
    return neumann.sync.open(data, shared=True, **{"timeout_s": 60} | options)


def is_in_files(transport, key, *, stale=False):
    """Return whether this process can read the row from the table files. If not, it asks for newer ones."""
    cache = transport.row_cache()
    cache.expect("t", key, stale)  # This fetches the change page.
    return cache.find_in_files("t", key, stale, may_block=True) is not MISS


def wait_for_files(db, key=PROBE):
    wait_until(lambda: is_in_files(db.transport.inner, key), f"{key} is read from the table files")


def values(db, keys):
    return [row and row.value for row in (db.get("t", key) for key in keys)]


def test_flushed_and_absent_rows_need_no_node(data):
    with open_shared(data) as db:
        rows = list(db.scan("t"))
        wait_for_files(db)

        with suspended(data):
            assert [db.get("t", key) for key in KEYS[:100]] == rows[:100]
            assert db.get("t", "050 absent") is None
            assert db.get_many("t", [KEYS[101], "absent"]) == [rows[101], None]
            assert db.transact(lambda tx: [tx.get("t", key) for key in KEYS[200:205]]) == rows[200:205]

            with pytest.raises(BadInput):
                db.get("t", "\ud800")
            with pytest.raises(Unavailable):
                db.ready(0.1)

    with pytest.raises(Unavailable):
        db.get_many("t", KEYS[-2:])


def test_get_many_of_more_than_a_few_rows_reads_no_file(data, monkeypatch):
    with open_shared(data) as db:
        wait_for_files(db)
        monkeypatch.setattr(FileByPath, "_open", lambda file: pytest.fail("a table file was opened"))

        assert [row.value for row in db.get_many("t", KEYS[:3])] == ["flushed"] * 3


@pytest.mark.parametrize(
    "large", [bytes(100_000), random.Random(0).randbytes(100_000)], ids=["zeros", "noise"]
)
def test_a_large_block_is_left_to_the_node(data, large):
    """Bug: each get decompressed it again, which took longer than a request for the node's cached row."""
    with open_shared(data) as db:
        db.put("t", "large", large)
        db.snapshot()
        db.put("t", "small", 1)
        db.snapshot()
        wait_for_files(db, "small")

        assert not is_in_files(db.transport.inner, "large")
        assert db.get("t", "large").value == large


def test_later_writes_hide_the_rows_of_the_files_until_newer_files_have_them(data):
    with open_shared(data) as db:
        wait_for_files(db)

        db.batch([neumann.Put("t", key, "new") for key in (*KEYS[:3], "added")])
        db.batch([neumann.Delete("t", key) for key in KEYS[3:5]])
        assert values(db, [KEYS[0], KEYS[3], "added"]) == ["new", None, "new"]

        db.snapshot()
        wait_for_files(db, KEYS[1])
        with suspended(data):
            assert values(db, [KEYS[2], KEYS[4], KEYS[5]]) == ["new", None, "flushed"]


def test_rows_that_the_next_node_process_replays_hide_the_rows_of_the_files(data):
    with open_shared(data) as db:
        db.batch([neumann.Put("t", KEYS[0], "logged"), neumann.Delete("t", KEYS[1])])
        wait_for_files(db)

        os.kill(node_pid(data), signal.SIGKILL)
        db.put("t", KEYS[2], "new")
        assert values(db, KEYS[2:3]) == ["new"]

        wait_for_files(db)
        assert values(db, KEYS[:2]) == ["logged", None]


def test_a_get_that_began_before_the_files_were_loaded_sees_a_replayed_row(data, monkeypatch):
    """Bug: the get took the row's slot before the node had raised it, and then the files that came after."""
    with neumann.sync.open(data) as db:
        db.put("t", KEYS[0], "logged")
    get = table_files.TableFiles.get

    def get_after_an_update(files, *arguments, **options):
        files._update()
        return get(files, *arguments, **options)

    with open_shared(data) as db:
        cache = db.transport.inner.row_cache()
        wait_until(lambda: cache.expect("t", PROBE, stale=False) and cache._rows, "the page has arrived")
        monkeypatch.setattr(table_files.TableFiles, "get", get_after_an_update)

        assert values(db, KEYS[:1]) == ["logged"]


def test_a_replaced_file_is_not_kept_open_and_its_rows_are_still_read(data):
    with open_shared(data) as db:
        (replaced,) = data.glob("store/*.table")
        wait_for_files(db, KEYS[0])
        assert str(replaced) not in [os.path.realpath(link) for link in Path("/dev/fd").iterdir()]

        def has_replaced_it():
            db.increment("t", "counter")
            db.compact()
            return not replaced.exists()

        wait_until(has_replaced_it, "the merged file is deleted")
        assert values(db, KEYS[1:3]) == ["flushed"] * 2

        wait_for_files(db, KEYS[3])


def test_the_node_reports_a_corrupt_block_and_no_older_file_is_read(data):
    older = set(data.glob("store/*.table"))
    with open_shared(data) as db:
        db.batch([neumann.Put("t", key, "new") for key in KEYS])
        db.snapshot()
        wait_for_files(db)

        (newer,) = set(data.glob("store/*.table")) - older
        with newer.open("r+b") as file:
            file.seek(100)  # This is in the only block.
            file.write(b"rot")

        with pytest.raises(Corrupt):
            db.get("t", KEYS[0])


def test_an_application_that_may_not_read_the_files_asks_the_node(data, monkeypatch):
    refusals = []

    def refuse(file):
        refusals.append(file)
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(FileByPath, "_open", refuse)
    with open_shared(data) as db:
        wait_until(lambda: is_in_files(db.transport.inner, PROBE) or refusals, "a file is refused")

        assert values(db, [KEYS[0], "absent"]) == ["flushed", None]


def test_the_node_describes_its_files_only_for_its_own_page_and_within_the_memory_limit(data):
    with open_shared(data) as db:
        wait_for_files(db)
        page_id = id_of(db.transport.inner.row_cache()._rows.page.words)

        def describe(*params):
            return db.transport.wait(db.transport.inner.request(rpc.TABLE_FILES, params))

        assert describe(page_id, 1 << 20) is not None
        assert describe(page_id ^ 1, 1 << 20) is None
        assert describe(page_id, len(KEYS)) is None  # The filter alone has two bytes for each row.


def test_the_files_hold_only_in_the_state_in_which_they_were_described(data):
    """The state rises when a replica stops, and so before it installs a snapshot."""
    with open_shared(data) as db:
        wait_for_files(db)
        rows = db.transport.inner.row_cache()._rows
        state = rows.page.words[STATE]

        assert rows.files.get(f"t\0{KEYS[0]}", state, written=0, may_block=True) is not MISS
        assert rows.files.get(f"t\0{KEYS[0]}", state + 2, written=0, may_block=True) is MISS


@pytest.mark.release
@pytest.mark.usefixtures("data")
def test_a_member_of_a_cluster_reads_its_files_only_for_stale_gets(tmp_path):
    members = cluster_settings("a", "b")
    with (
        App(tmp_path / "a", **members["a"], timeout_s=60, wait_s=120) as other,
        open_shared(tmp_path / "b", **members["b"], wait_s=120) as db,
    ):
        other.opened()(f"db.batch([neumann.Put('t', key, 'flushed') for key in {KEYS}])")
        assert values(db, KEYS[:1]) == ["flushed"]  # This member has applied the batch.
        other("db.snapshot() and None")

        wait_until(lambda: is_in_files(db.transport.inner, KEYS[1], stale=True), "the member has flushed")
        assert not is_in_files(db.transport.inner, KEYS[2])
        with suspended(tmp_path / "b"):
            assert db.get("t", KEYS[3], stale=True).value == "flushed"

        # Once this member has applied a write, even a stale get returns it.
        other(f"db.put('t', {KEYS[4]!r}, 'new')")
        assert values(db, KEYS[4:5]) == ["new"]
        assert db.get("t", KEYS[4], stale=True).value == "new"
        other("db.close()")


async def test_an_event_loop_reads_only_the_page_cache_and_lets_other_tasks_run(data, monkeypatch):
    waiting_threads = set()
    pread = FileByPath.pread

    def recording_pread(*arguments):
        waiting_threads.add(threading.current_thread())
        return pread(*arguments)

    monkeypatch.setattr(FileByPath, "pread", recording_pread)
    async with neumann.open(data, shared=True, timeout_s=60) as db:
        await asyncio.to_thread(wait_until, lambda: is_in_files(db.transport, PROBE), "the files are loaded")

        # Keys after the last row need no block, so any file system serves them.
        (file,) = data.glob("store/*.table")
        keys = KEYS[:50] if has_page_cache(file) else [f"absent {number}" for number in range(50)]
        other_task = asyncio.create_task(asyncio.sleep(0))
        with suspended(data):
            rows = [await db.get("t", key) for key in keys]
            assert other_task.done()
        assert rows == [await anext(db.scan("t", prefix=key), None) for key in keys]

        # The operating system drops the file from its page cache.
        monkeypatch.setattr(linux, "read_cached", lambda *arguments: 0)
        assert (await db.get("t", KEYS[100])).value == "flushed"
        assert [row.value for row in await db.get_many("t", KEYS[101:103])] == ["flushed"] * 2

    assert waiting_threads
    assert threading.current_thread() not in waiting_threads


def test_gets_load_the_files_with_the_default_settings(original, tmp_path):
    data = shutil.copytree(original, tmp_path / "data")
    with open_shared(data) as db:
        assert values(db, KEYS) == ["flushed"] * len(KEYS)

        files = db.transport.inner.row_cache()._rows.files
        wait_until(lambda: files._snapshot.tables, "the files are loaded")


_NAME_IMPORTS_OF_THE_THREAD = """
import os, sys, threading, time, neumann.sync

def name_import(event, arguments):
    if event == "import" and threading.current_thread().name == "neumann.table_files":
        print(arguments[0])

vars(os).pop("RWF_NOWAIT", None)  # Some builds of Python lack it, and then need ctypes.
sys.addaudithook(name_import)
with neumann.sync.open(sys.argv[1], shared=True, timeout_s=60) as db:
    while not ((rows := db.transport.inner.row_cache()._rows) and rows.files._snapshot.tables):
        db.get("t", str(time.monotonic_ns()))
"""


def test_the_loading_thread_imports_nothing(data):
    """Bug: it imported ctypes. A child that was forked meanwhile hung at its own import of that module."""
    assert run_program(_NAME_IMPORTS_OF_THE_THREAD, data).stdout == ""
