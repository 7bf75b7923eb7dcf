"""A program's own `multiprocessing` children and fork server do not keep it from waiting for the last upload.

Bug: they import the main module, and so had the store open. `close` then returned at once, and the program
exited with 0, although a restore lacked its last writes.
"""

import sys

import pytest

from tests.support.cluster import run

pytestmark = pytest.mark.integration

# Only a last upload, or `wait_protected`, sends a write before the interval has passed.
MODULE = """
import atexit, multiprocessing, os, sys
from pathlib import Path
import neumann, neumann.sync

os.chdir(Path(__file__).parent)

def print_uploaded():
    with neumann.Repository("repo").open_at("latest") as past:
        print([row.key for row in past.scan("t")])

if __name__ == "__main__" and "at exit" in sys.argv:
    neumann.at_exit.register(print_uploaded)  # It runs once the store is closed.
    atexit.register(lambda: db.put("t", "handler", 1))  # It runs after the first upload of the exit.

db = neumann.sync.open("data", protect="repo", upload_interval="60s", timeout_s=60)
db.get("t", "setting")

def write_and_close(event=None):
    if event:
        event.wait()
    db.put("t", "child", 1)
    db.close()

if __name__ == "__main__":
"""


def run_main(directory, main, *arguments):
    """Run MODULE from a file, with this indented code as its main part. Return what it prints."""
    (directory / "job.py").write_text(MODULE + main)

    ended = run([sys.executable, directory / "job.py", *arguments])

    assert ended.code == 0, ended.err
    return ended.out


@pytest.mark.parametrize("method", ["forkserver", pytest.param("spawn", marks=pytest.mark.release)])
def test_close_uploads_beside_a_pool(tmp_path, method):
    """This also fails if Python renames the private attribute that has the fork server's id."""
    main = f"""
    pool = multiprocessing.get_context("{method}").Pool(1)
    db.put("t", "result", pool.apply(pow, (6, 2)))
    db.close()
    print_uploaded()
"""
    assert run_main(tmp_path, main) == "['result']\n"


def test_the_exit_uploads_beside_a_pool_that_was_not_closed(tmp_path):
    main = """
    pool = multiprocessing.get_context("forkserver").Pool(1)
    result = pool.apply(pow, (6, 2))
    db.wait_protected(60)
    db.put("t", "result", result)
"""
    assert run_main(tmp_path, main, "at exit") == "['handler', 'result']\n"


@pytest.mark.release
def test_a_child_uploads_if_its_parent_has_closed_the_store(tmp_path):
    main = """
    context = multiprocessing.get_context("forkserver")
    has_closed = context.Event()
    child = context.Process(target=write_and_close, args=[has_closed])
    child.start()
    db.close()
    has_closed.set()
    child.join()
    print_uploaded()
"""
    assert run_main(tmp_path, main) == "['child']\n"


@pytest.mark.release
def test_a_child_does_not_wait_while_its_parent_has_the_store_open(tmp_path):
    """This is a worker of uvicorn, which ends during an outage. If it waited, its `close` would fail."""
    main = """
    db.wait_protected(60)
    os.rename("repo", "unmounted")
    child = multiprocessing.get_context("spawn").Process(target=write_and_close)
    child.start()
    child.join()
    print(child.exitcode)

    os.rename("unmounted", "repo")
    db.close()
    print_uploaded()
"""
    assert run_main(tmp_path, main) == "0\n['child']\n"


@pytest.mark.release
@pytest.mark.usefixtures("short_stops")
def test_close_raises_beside_the_fork_server_if_the_upload_fails(tmp_path):
    main = """
    with multiprocessing.get_context("forkserver").Pool(1) as pool:
        result = pool.apply(pow, (6, 2))
    db.wait_protected(60)
    os.rename("repo", "unmounted")
    db.put("t", "result", result)
    try:
        db.close()
    except neumann.errors.Unavailable:
        print("unavailable")
    os.rename("unmounted", "repo")
"""
    assert run_main(tmp_path, main) == "unavailable\n"
