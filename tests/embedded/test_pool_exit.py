"""A program waits at its exit for the last upload of a store that only its pool's workers have open.

Bug: `with Pool(...)` kills the workers, so nobody waited. The program exited with 0, and if its container
ended with it, a restore lacked its rows.
"""

import sys
import tempfile
from pathlib import Path

import pytest

import neumann
import neumann.sync
from neumann.env import local
from tests.support.cluster import run

pytestmark = pytest.mark.integration

MODULE = """
import atexit, multiprocessing, os, signal, time
from pathlib import Path
import neumann, neumann.sync
from neumann.env import local

os.chdir(Path(__file__).parent)

def connect():
    global db
    db = neumann.sync.open("data", protect="repo", upload_interval="60s", timeout_s=60)

def write(key):
    db.put("t", key, 1)

def write_during_outage(key):
    db.wait_protected(60)
    os.rename("repo", "unmounted")
    write(key)

def close():
    db.close()

def use_pool(task=write, method="fork"):
    with multiprocessing.get_context(method).Pool(1, initializer=connect) as pool:
        pool.apply(task, ["row"])

def wait_for_end_of_node():
    while local.socket_address("data"):
        time.sleep(0.05)

def delete_data():
    os.rename("data", "deleted")  # Unlike `rmtree`, this can't collide with the node's writes.

def kill_node():
    os.kill(int(Path("data/lock").read_text()), signal.SIGKILL)
    wait_for_end_of_node()

if __name__ == "__main__":
"""


def run_main(directory, main):
    """Run MODULE from a file, with this indented code as its main part, and check that it leaves no note."""
    (directory / "job.py").write_text(MODULE + main)

    # A fork server's socket is in TMPDIR, and the test's own directory can be too long for its address.
    with tempfile.TemporaryDirectory(dir="/tmp") as temporary:
        ended = run([sys.executable, directory / "job.py"], {"TMPDIR": temporary})
        notes = list(Path(temporary).glob("neumann-pool-*"))

    assert "Traceback" not in ended.err
    assert [*notes, *directory.glob("data/.run/neumann-pool-*")] == []
    return ended


def uploaded_keys(directory):
    with neumann.Repository(directory / "repo").open_at("latest") as past:
        return [row.key for row in past.scan("t")]


def assert_uploaded_and_stopped(directory, ended):
    assert ended.code == 0, ended.err
    assert not local.socket_address(str(directory / "data"))  # Without the wait, the node runs for 2 s more.
    assert uploaded_keys(directory) == ["row"]


@pytest.mark.parametrize(
    "method",
    ["forkserver", *(pytest.param(method, marks=pytest.mark.release) for method in ("fork", "spawn"))],
)
def test_the_exit_waits_for_the_writes_of_killed_workers(tmp_path, method):
    ended = run_main(tmp_path, f"    use_pool(method={method!r})")

    assert_uploaded_and_stopped(tmp_path, ended)


@pytest.mark.release
@pytest.mark.parametrize(
    "main",
    [
        pytest.param(
            """
    pool = multiprocessing.get_context("fork").Pool(1, initializer=connect)
    pool.apply(write, ["row"])
""",
            id="the pool is never closed",
        ),
        pytest.param(
            """
    child = multiprocessing.get_context("forkserver").Process(target=use_pool)
    child.start()
    child.join()
""",
            id="a child has the pool",
        ),
        pytest.param(
            """
    use_pool()
    wait_for_end_of_node()
""",
            id="the node has stopped before the exit",
        ),
        pytest.param(
            """
    use_pool()
    kill_node()
    connect()
    close()
""",
            id="a later close makes up for a killed node",
        ),
    ],
)
def test_the_program_succeeds_once_the_writes_are_uploaded(tmp_path, main):
    assert_uploaded_and_stopped(tmp_path, run_main(tmp_path, main))


@pytest.mark.release
@pytest.mark.usefixtures("short_stops")
@pytest.mark.parametrize(
    "main",
    [
        pytest.param("    use_pool(write_during_outage)", id="outage at the exit"),
        pytest.param("    use_pool(write_during_outage); wait_for_end_of_node()", id="earlier outage"),
        pytest.param("    use_pool(); kill_node()", id="killed node"),
        pytest.param("    connect(); close(); use_pool(); delete_data()", id="deleted directory"),
    ],
)
def test_the_program_fails_without_a_last_upload(tmp_path, main):
    ended = run_main(tmp_path, main)

    assert ended.code == 1
    assert f"keep {tmp_path / 'data'}" in ended.err


@pytest.mark.release
@pytest.mark.parametrize(
    "main",
    [
        pytest.param(
            """
    with multiprocessing.get_context("fork").Pool(1, initializer=connect) as pool:
        pool.apply(write, ["row"])
        connect()
        close()
    delete_data()
""",
            id="after the parent's close",
        ),
        pytest.param(
            "    atexit.register(delete_data); connect(); use_pool()", id="after the parent's exit upload"
        ),
    ],
)
def test_a_program_may_delete_a_store_that_its_main_process_has_closed(tmp_path, main):
    """Bug: the node can't remove the note of a deleted directory, so such a program exited with 1."""
    ended = run_main(tmp_path, main)

    assert ended.code == 0, ended.err
    assert uploaded_keys(tmp_path) == ["row"]


@pytest.mark.release
@pytest.mark.usefixtures("short_stops")
@pytest.mark.parametrize(
    "closing",
    [pytest.param("pool.apply(close)", id="worker"), pytest.param("connect(); close()", id="parent")],
)
def test_an_error_of_close_that_the_program_has_handled_does_not_fail_it(tmp_path, closing):
    main = f"""
    with multiprocessing.get_context("fork").Pool(1, initializer=connect) as pool:
        pool.apply(write_during_outage, ["row"])
        try:
            {closing}
        except neumann.errors.Unavailable:
            print("unavailable")
    wait_for_end_of_node()
"""
    ended = run_main(tmp_path, main)

    assert ended.out == "unavailable\n"
    assert ended.code == 0, ended.err


@pytest.mark.release
def test_the_exit_does_not_wait_while_another_program_has_the_store_open(tmp_path, monkeypatch):
    """If it waited during this outage, it would fail."""
    monkeypatch.chdir(tmp_path)
    with neumann.sync.open("data", protect="repo", upload_interval="60s", timeout_s=60):
        ended = run_main(tmp_path, "    use_pool(write_during_outage)")
        (tmp_path / "unmounted").rename("repo")

    assert_uploaded_and_stopped(tmp_path, ended)
