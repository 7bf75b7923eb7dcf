"""A store that is never closed stays open for the program's `atexit` handlers, and closes after them."""

from __future__ import annotations

import json
import sys

import pytest

import neumann.sync
from tests.support.cluster import run

pytestmark = pytest.mark.integration

SYNC = """
import atexit, json, sys, neumann
atexit.register(lambda: db.put("t", "k", "finished"))
db = neumann.sync.open(sys.argv[1], timeout_s=60, **json.loads(sys.argv[2]))
db.put("t", "k", "started")
"""
ASYNC = """
import asyncio, atexit, json, sys, neumann
wait = asyncio.new_event_loop().run_until_complete
atexit.register(lambda: wait(db.put("t", "k", "finished")))
db = wait(neumann.open(sys.argv[1], timeout_s=60, **json.loads(sys.argv[2])))
"""
TEMPORARY = """
import os, sys, tempfile, neumann
neumann.at_exit.register(lambda: os.stat(directory.name))  # This step follows the closing of the store.
directory = tempfile.TemporaryDirectory(dir=sys.argv[1])
neumann.sync.open(directory.name, timeout_s=60, shared=True).put("t", "k", 1)
"""
FORKED = """
import atexit, multiprocessing, sys, neumann

def work():
    is_old = sys.version_info < (3, 13)  # Newer releases make these two calls themselves.
    if is_old:
        atexit._clear()
    neumann.sync.open(sys.argv[1], timeout_s=60, shared=True).put("t", "k", "finished")
    if is_old:
        atexit._run_exitfuncs()

child = multiprocessing.get_context("fork").Process(target=work)
child.start()
child.join()
assert neumann.sync.open(sys.argv[1], timeout_s=60, shared=False).get("t", "k").value == "finished"
"""
LOGGING = """
import neumann, asyncio, logging, os, sys
logging.basicConfig(filename=sys.argv[2], filemode="w", format="%(levelname)s %(name)s")
db = asyncio.new_event_loop().run_until_complete(neumann.open(sys.argv[1], timeout_s=60, shared=True))
os.rename(sys.argv[1], sys.argv[1] + ".moved")
"""


def run_cleanly(program, *arguments):
    ended = run([sys.executable, "-c", program, *arguments])
    assert ended.code == 0 and "Traceback" not in ended.err, ended.err


@pytest.mark.parametrize(
    ("program", "shared"), [(SYNC, False), (ASYNC, True)], ids=["sync in process", "async shared"]
)
def test_a_handler_from_before_the_open_can_write(tmp_path, program, shared):
    run_cleanly(program, tmp_path, json.dumps({"shared": shared}))
    with neumann.sync.open(tmp_path, shared=False) as db:
        assert db.get("t", "k").value == "finished"


def test_the_write_of_a_handler_reaches_the_repository(tmp_path):
    repository = str(tmp_path / "repository")
    run_cleanly(SYNC, tmp_path / "data", json.dumps({"protect": repository}))
    with neumann.sync.open(tmp_path / "restored", protect=repository, restore_if_missing=True) as db:
        assert db.get("t", "k").value == "finished"


def test_a_store_closes_before_its_temporary_directory_is_deleted(tmp_path):
    run_cleanly(TEMPORARY, tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_a_child_of_multiprocessing_closes_its_store(tmp_path):
    run_cleanly(FORKED, tmp_path)


def test_a_failure_at_exit_reaches_the_log_file(tmp_path):
    run_cleanly(LOGGING, tmp_path / "data", tmp_path / "log")
    assert "ERROR neumann.embedded.exit_errors" in (tmp_path / "log").read_text()
