"""The in-process store works inside other programs: vendored, threaded, short-lived, or not on Linux.

Such a store runs its node in the application's process, and starts helper processes for work such as
snapshots. `run_program` runs source code in a new interpreter, and `Cluster` runs real servers.
"""

import errno
import fcntl
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import msgpack
import pytest

import neumann
import neumann.sync
from neumann import Put
from neumann.env.disk import RealDisk
from neumann.errors import ConfigError
from neumann.runtime import real_env
from tests.embedded.driving import run_program
from tests.node.replica.expiring import Clock
from tests.support import nodes
from tests.support.cluster import Cluster
from tests.support.polling import until
from tests.support.repositories import created

ROOT = Path(__file__).resolve().parents[2]
F_FULLFSYNC = 51  # its value on macOS


@pytest.mark.integration
def test_helpers_find_a_vendored_package(tmp_path):
    """The interpreter has no installed packages, so only the program's `sys.path` leads to neumann."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "bare"], check=True)
    code = """
import sys
sys.path[:0] = sys.argv[1:]
import neumann.sync
with neumann.sync.open("data") as db:
    db.put("t", "k", 1)
    db.put("t", "large", bytes(100_000))  # A smaller flush would run in a thread.
    db.snapshot()
    print(db.get("t", "k").value)
"""
    libraries = Path(msgpack.__file__).parents[1]
    environ = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}

    done = run_program(code, ROOT, libraries, python=tmp_path / "bare/bin/python", cwd=tmp_path, env=environ)

    assert done.stdout == "1\n"


@pytest.mark.integration
def test_stores_in_one_program_spawn_at_the_same_time(tmp_path):
    barrier = threading.Barrier(4)

    def tenant(number):
        archive = tmp_path / f"archive{number}"
        archive.mkdir()
        with neumann.sync.open(tmp_path / f"{number}", archive_command=f"cp %p {archive}/%f") as db:
            db.put("t", "k", 1)
            barrier.wait(60)
            db.snapshot()
            return db.put("t", "k", 2)

    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(tenant, range(4)))


def test_callbacks_of_the_sync_store_run_in_the_calling_thread(tmp_path):
    threads = []

    def record_thread(value=None):
        threads.append(threading.current_thread())
        with ThreadPoolExecutor(1) as other:  # another thread is served meanwhile
            other.submit(db.put, "other", "k", 1).result(30)
        return 1

    with neumann.sync.open(tmp_path) as db:
        db.batch(Put("t", key, record_thread()) for key in "ab")
        db.update("t", "a", record_thread)
        assert db.delete_all("t", progress=record_thread) == 2

    assert threads == [threading.current_thread()] * 4  # two puts, one update and one progress report


@pytest.mark.integration
async def test_open_deletes_overdue_rows(tmp_path, monkeypatch):
    clock = Clock()
    monkeypatch.setattr("neumann.embedded.in_process.real_env", lambda: replace(real_env(), clock=clock))
    async with neumann.open(tmp_path) as db:
        await db.batch([Put("t", f"{n}", n, expires_in=5) for n in range(2500)])
        await db.put("t", "later", 1, expires_in=1000)
        await db.put("t", "0", "rewritten")

    clock.passed_s = 6
    async with neumann.open(tmp_path) as db:
        assert [row.key async for row in db.scan("t")] == ["0", "later"]


async def test_a_paused_store_with_overdue_rows_opens(tmp_path):
    async with neumann.open(tmp_path) as db:
        await db.put("t", "k", 1, expires_in=0.5)
        await db.node.pause_writes()
    time.sleep(0.5)
    async with neumann.open(tmp_path) as db:
        assert await db.get("t", "other") is None


@pytest.mark.integration
async def test_the_directory_of_a_cluster_member_needs_its_peers(tmp_path):
    async with nodes.cluster(tmp_path) as running:
        member = await until(lambda: next((member for member in running if nodes.leads(member.node)), None))
        member_id = member.node.config.node.id
        running.remove(member)
        await member.stop()

        data = tmp_path / member_id
        before = {path: path.read_bytes() for path in data.glob("raft/*") if path.is_file()}
        assert before

        for node_id in (member_id, "embedded"):
            with pytest.raises(ConfigError) as refused, neumann.sync.open(data, node_id=node_id):
                pass
            assert refused.value.detail == {"key": "[node] peers"}
            assert "new-timeline" not in str(refused.value)

        assert before == {path: path.read_bytes() for path in before}


@pytest.mark.integration
def test_a_server_on_an_embedded_directory_announces_its_address(tmp_path):
    """Bug: the embedded store had no address, and a node that was added later could not join."""
    with Cluster(tmp_path, ids=("n1",)) as cluster:
        server = cluster["n1"]
        server.write_config({}, {})
        with neumann.sync.open(server.data, node_id="n1") as db:
            db.put("t", "k", 1)

        cluster.start()
        cluster.wait_for(
            lambda status: status["members"][0]["address"] == server.address, "it has an address"
        )


# Removes what macOS lacks from this interpreter, and from the child processes that neumann starts.
LIKE_MACOS = """
import os, socket, time
os.process_cpu_count = os.cpu_count  # as Python defines it without sched_getaffinity
for module, names in (
    (os, "fdatasync posix_fallocate posix_fadvise sched_getaffinity sched_setscheduler SCHED_IDLE O_PATH"),
    (socket, "TCP_USER_TIMEOUT TCP_KEEPIDLE SO_PEERCRED"),
    (time, "CLOCK_BOOTTIME"),
):
    for name in names.split():
        delattr(module, name)
import neumann.env.child as child, neumann.env.local as local
local._DESCRIPTORS = "/no/proc"
command = child.python_command
child.python_command = lambda code: command(f"exec({LIKE_MACOS!r}, {{'LIKE_MACOS': {LIKE_MACOS!r}}}); {code}")
"""


@pytest.mark.integration
def test_without_the_calls_that_macos_lacks(tmp_path):
    code = f"""
exec({LIKE_MACOS!r}, {{"LIKE_MACOS": {LIKE_MACOS!r}}})
import neumann.sync
for run, protect in enumerate(("", "backups")):
    with neumann.sync.open("data", protect=protect) as db:
        db.put("t", str(run), "x" * 100_000)
        db.snapshot()
        print(len(list(db.scan("t"))))
        if protect:
            db.backup(protect)
print(neumann.Repository("backups").restore("restored", until="latest").rows)
"""
    created(tmp_path / "backups")

    # The program prints the number of rows after each run, and in the restore.
    assert run_program(code, cwd=tmp_path).stdout == "1\n2\n2\n"


@pytest.mark.integration
def test_a_shared_store_has_a_long_path_on_macos(tmp_path):
    """Bug: without /proc, the path was limited to 90 bytes, which pytest's tmp_path exceeds on a Mac."""
    long = tmp_path / ("x" * 120)
    long.mkdir()
    code = f"""
exec({LIKE_MACOS!r}, {{"LIKE_MACOS": {LIKE_MACOS!r}}})
import os, neumann.sync
os.environ["TMPDIR"] = os.getcwd()
with neumann.sync.open("data", shared=True) as db, neumann.sync.open("data") as script:
    db.put("t", "k", 1)
    print(script.get("t", "k").value)
"""
    assert run_program(code, cwd=long).stdout == "1\n"


@pytest.mark.parametrize(
    ("error_number", "fsync_count"),
    [
        pytest.param(0, 0, id="supported"),
        pytest.param(errno.ENOTSUP, 2, id="unsupported, so fsync is used"),
        pytest.param(errno.EIO, None, id="an I/O error is raised"),
    ],
)
def test_full_fsync_is_used_where_it_exists(tmp_path, monkeypatch, error_number, fsync_count):
    """On macOS, only `fcntl(F_FULLFSYNC)` flushes the drive's cache. This fakes that call."""
    requests, fsyncs = [], []

    def fake_fcntl(fd, request):
        requests.append(request)
        if error_number:
            raise OSError(error_number, os.strerror(error_number))

    file = RealDisk().open(str(tmp_path / "file"), write=True, create=True)
    monkeypatch.delattr(os, "fdatasync")
    monkeypatch.setattr(os, "fsync", fsyncs.append)
    monkeypatch.setattr("neumann.env.disk._FULL_SYNC", F_FULLFSYNC)
    monkeypatch.setattr(fcntl, "fcntl", fake_fcntl)

    if fsync_count is None:
        with pytest.raises(OSError):
            file.sync()
        assert not fsyncs
    else:
        file.sync()
        RealDisk().sync_dir(str(tmp_path))
        assert requests == [F_FULLFSYNC, F_FULLFSYNC]
        assert len(fsyncs) == fsync_count
    file.close()
