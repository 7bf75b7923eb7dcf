"""The errors and the status of a store name the real cause, such as a full disk or a lost quorum."""

import asyncio
import subprocess
import sys

import pytest

import neumann
import neumann.sync
from neumann.errors import BadInput, Unavailable
from tests.embedded.driving import run_program
from tests.support.apps import cluster_settings
from tests.support.polling import wait_until

pytestmark = pytest.mark.integration


def run_on_tmpfs(tmp_path, options, code):
    """Run Python code in a new tmpfs with these mount options, in its own namespace. Return its output."""
    script = f'mount -t tmpfs -o {options} none "$1" && cd "$1" && exec "$0" -c "$2"'
    command = ["unshare", "-rm", "sh", "-c", script, sys.executable, tmp_path, code]
    if subprocess.run(["unshare", "-rm", "true"], capture_output=True).returncode:
        pytest.skip("needs a mount namespace")

    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_a_read_only_file_system(tmp_path):
    code = """
import neumann.sync
for shared in (False, True):
    try:
        neumann.sync.open("data", shared=shared).tables()
    except neumann.NeumannError as error:
        print(error.code)
"""
    assert run_on_tmpfs(tmp_path, "ro", code).split() == ["refused", "refused"]


def test_a_single_store_names_its_full_disk(tmp_path):
    code = """
import neumann.sync, os
db, errors = neumann.sync.open("data", disk_free_bytes_min="1 KiB", timeout_s=5), 0
db.put("t", "k", 1)
try:
    with open("filler", "wb", buffering=0) as file:
        while True:
            file.write(bytes(4096))
except OSError:
    pass
while errors < 3:
    try:
        db.put("t", "k", os.urandom(100_000))
    except neumann.NeumannError as error:
        errors += 1
        print(error, flush=True)
os._exit(0)
"""
    errors = run_on_tmpfs(tmp_path, "size=16m", code).splitlines()

    assert errors
    for error in errors:
        assert "leader" not in error
        assert "full" in error or "space" in error


def test_a_path_that_can_not_be_resolved(tmp_path, monkeypatch):
    """A relative path in a deleted working directory is refused, and so is a path with a NUL byte."""
    (tmp_path / "gone").mkdir()
    monkeypatch.chdir(tmp_path / "gone")
    (tmp_path / "gone").rmdir()

    for call in (neumann.open, neumann.Repository):
        for path in ("data", f"{tmp_path}/a\0b"):
            with pytest.raises(BadInput):
                call(path)


async def test_a_watch_ends_when_its_shared_store_is_closed(tmp_path):
    async with neumann.open(tmp_path, shared=True, timeout_s=600) as db:
        waiting = asyncio.ensure_future(anext(db.watch("t")))
        await db.put("other", "k", 1)
        await db.get("other", "k")

    with pytest.raises(Unavailable, match="not open"):
        await asyncio.wait_for(waiting, 60)


def test_the_status_without_a_quorum_is_down(tmp_path):
    settings = cluster_settings("a", "b")

    async def remote_status():
        client = neumann.connect(settings["a"]["listen"])
        try:
            return await client.status()
        finally:
            await client.close()

    with neumann.sync.open(tmp_path / "a", wait_s=0, **settings["a"]) as db:
        for status in (db.status(), asyncio.run(remote_status())):
            assert status.verdict == "DOWN"
            assert status.remedy

        # The verdict changes while the second member runs, and again after it has stopped.
        with neumann.sync.open(tmp_path / "b", **settings["b"]):
            wait_until(lambda: db.status().verdict != "DOWN", "the cluster has formed")

        wait_until(lambda: db.status().verdict == "DOWN", "the quorum is lost")
        assert asyncio.run(remote_status()).verdict == "DOWN"


def test_parallel_reads_after_the_main_thread_has_returned():
    code = """
import threading
from neumann.backends.prefetch import Prefetcher
def work():
    threading.main_thread().join()
    print(*Prefetcher(None, 4).each(lambda _, name: name.upper(), "abc"))
threading.Thread(target=work).start()
"""
    assert run_program(code).stdout == "A B C\n"
