"""Scripts and unusual interpreters get a working store, or an error that names the real cause.

`run_program` runs source code in a new interpreter. Most programs call the `use()` that DEFINE_USE defines:
it writes, takes a snapshot and a backup, and prints "1", or else the code and the remedy of its error.
"""

import asyncio
import errno
import os
import re
import threading

import pytest

import neumann
import neumann.sync
from neumann.env.io_thread import RealIoThread
from neumann.errors import BadInput, StorageFailed, Unavailable
from tests.embedded.driving import run_program
from tests.support.repositories import created

pytestmark = pytest.mark.integration

ENDLESS_QUERY = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c) SELECT count(*) FROM c"
DEFINE_USE = """
import os, neumann.sync
def use(**settings):
    try:
        with neumann.sync.open("data", **settings) as db:
            db.put("t", "k", 1)
            db.snapshot()
            neumann.Repository("repo").create()
            db.backup("repo")
            print(db.get("t", "k").value)
    except neumann.NeumannError as error:
        print(error.code, error.remedy)
"""


def test_a_frozen_program_starts_no_process(tmp_path):
    """In a bundle such as PyInstaller's, a shared store is refused, and an in-process one works."""
    code = """
import sys
sys.frozen = True
sys.addaudithook(lambda event, _: event == "subprocess.Popen" and os._exit(1))
use(shared=True)
assert not os.listdir()
use()
print(neumann.Repository("repo").restore("copy", until="latest").rows)
"""
    lines = run_program(DEFINE_USE + code, cwd=tmp_path).stdout.splitlines()
    assert [line.split()[0] for line in lines] == ["refused", "1", "1"]


@pytest.mark.parametrize(
    "patch",
    [
        pytest.param("", id="everything patched"),
        pytest.param("thread=False", id="threads not patched", marks=pytest.mark.release),
    ],
)
def test_the_advice_for_gevent_works(tmp_path, patch):
    def run_after_patch(call):
        code = f"import gevent.monkey; {call}{DEFINE_USE}use(); use(shared=True)"
        return run_program(code, cwd=tmp_path).stdout.splitlines()

    refusals = run_after_patch(f"gevent.monkey.patch_all({patch})")
    assert [line.split()[0] for line in refusals] == ["unavailable"] * 2
    assert not os.listdir(tmp_path)

    advised_patch = re.search(r"gevent\S+\(.*?\)", refusals[0])[0]
    assert run_after_patch(advised_patch) == ["1", "1"]


def test_an_in_process_store_opens_where_sockets_are_forbidden(tmp_path):
    """Bug: `open` created a socket to look for a node process, even in a new directory."""
    code = """
import socket
class Forbidden(socket.socket):
    def __new__(cls, *arguments, **options):
        raise RuntimeError("this test may not use sockets")
socket.socket = Forbidden
for _ in ("new", "existing"):
    with neumann.sync.open("data") as db:
        print(db.update("t", "k", lambda count: (count or 0) + 1))
"""
    assert run_program(DEFINE_USE + code, cwd=tmp_path).stdout.split() == ["1", "2"]


def test_a_backup_after_the_main_thread_has_returned(tmp_path):
    code = (
        "import threading; threading.Thread(target=lambda: (threading.main_thread().join(), use())).start()"
    )
    assert run_program(DEFINE_USE + code, cwd=tmp_path).stdout == "1\n"


def test_sqlites_name_for_memory_is_refused_unless_the_directory_exists(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for shared in (None, True):
        with pytest.raises(BadInput):
            neumann.sync.open(":memory:", shared=shared)
    assert not os.listdir()

    with neumann.sync.open("./:memory:") as db:
        db.put("t", "k", 1)
    with neumann.sync.open(":memory:") as db:  # as an earlier release created it
        assert db.get("t", "k").value == 1


async def test_only_a_timeout_that_was_passed_bounds_a_query(tmp_path):
    async with neumann.open(tmp_path, timeout_s=0.2, query_timeout_s=60) as db:
        with pytest.raises(Unavailable):
            await db.query(ENDLESS_QUERY)

    assert neumann.open(tmp_path).transport.limit_s is None
    assert neumann.sync.open(tmp_path).transport.inner.limit_s is None
    assert neumann.open(tmp_path, timeout_s=10.0).transport.limit_s == 10
    assert neumann.open(tmp_path, shared=True).transport._has_default_timeout
    assert not neumann.open(tmp_path, shared=True, timeout_s=10.0).transport._has_default_timeout


async def test_a_watch_learns_that_its_store_was_closed(tmp_path):
    async with neumann.open(tmp_path) as db:
        waiting = asyncio.ensure_future(anext(db.watch("t")))
        while not db.node.replica.applier.changes._waiting:
            await asyncio.sleep(0.01)
    with pytest.raises(Unavailable, match="closed"):
        await waiting


@pytest.mark.parametrize("writers", [1, 2])
def test_an_interrupted_write_is_reported(tmp_path, monkeypatch, writers):
    """A lone write is synced in the caller's task, and concurrent ones in a callback of the loop."""

    async def write():
        await asyncio.gather(*(db.put("t", "k", 1) for _ in range(writers)), return_exceptions=True)

    # Treat the disk as fast, so that it is synced on the event loop.
    monkeypatch.setattr(RealIoThread, "can_run_inline", property(lambda io: io._finished == io._submitted))
    with asyncio.Runner() as runner:
        db = runner.run(neumann.open(tmp_path).__aenter__())
        for _ in range(3):
            runner.run(write())

        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr(RealIoThread, "run_inline", _interrupting(RealIoThread.run_inline))
            runner.run(write())
        with pytest.raises(neumann.NeumannError, match="KeyboardInterrupt"):
            runner.run(db.put("t", "next", 1))
        runner.run(db.close())

    with neumann.sync.open(tmp_path) as db:
        assert db.get("t", "k").value == 1


def _interrupting(run_inline):
    """Wrap `run_inline`, so that Ctrl-C strikes the main thread right after its work is done."""

    def run_and_interrupt(*arguments):
        result = run_inline(*arguments)
        if threading.current_thread() is threading.main_thread():
            raise KeyboardInterrupt
        return result

    return run_and_interrupt


def test_no_descriptor_for_the_event_loop(tmp_path):
    code = """
import resource
db = neumann.sync.open("data")
resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))
try:
    db.tables()
except neumann.NeumannError as error:
    print(error.code)
"""
    assert run_program(DEFINE_USE + code, cwd=tmp_path).stdout == "unavailable\n"


def test_a_read_error_in_a_past_state(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(errno.EIO, "Input/output error")

    created(tmp_path / "repo")
    with neumann.sync.open(tmp_path / "data") as db:
        db.put("t", "k", 1)
        db.backup(tmp_path / "repo")

    with neumann.Repository(tmp_path / "repo").open_at("latest") as past:
        monkeypatch.setattr(os, "pread", fail)
        for read in (lambda: past.get("t", "k"), lambda: list(past.scan("t")), past.tables):
            with pytest.raises(StorageFailed):
                read()


def test_the_modules_of_a_project_do_not_replace_the_standard_library(tmp_path):
    """Bug: child processes imported them, and so did `open` for secrets.py. Streamlit sets this path."""
    project = tmp_path / "shop"
    project.mkdir()
    for name in ("types", "email", "secrets", "_asyncio"):
        (project / f"{name}.py").write_text(f"raise SystemExit('the own {name}.py was imported')")

    code = (
        f"import asyncio, sys; sys.path.insert(0, {str(project)!r}){DEFINE_USE}use(); use(protect='backups')"
    )
    assert run_program(code, cwd=tmp_path).stdout.split() == ["1", "1"]
