"""A forked process shares no connection, lock or file offset with its parent.

`store` is a scripted S3 server (scripted_s3.py) whose object wal/a contains OLD. The function given to
`store.reset` sees each request. `host` is an SSH server on loopback.
"""

import contextlib
import multiprocessing
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from neumann.backends.range_cache import RangeCache
from neumann.env import scratch
from tests.backends.scripted_s3 import OLD
from tests.support import remotes
from tests.support.environment import environment

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")]

ROOT = f"s3://{remotes.BUCKET}"
TIMEOUT_S = 30


def run_forked(*functions):
    """Run the functions concurrently, each in a forked process, and assert that all succeed."""
    children = [multiprocessing.get_context("fork").Process(target=function) for function in functions]
    with contextlib.ExitStack() as cleanup:
        for child in children:
            child.start()
            cleanup.callback(child.join)
            cleanup.callback(child.kill)
        for child in children:
            child.join(TIMEOUT_S)
            assert child.exitcode == 0


def test_a_child_has_its_own_connection_to_s3(store, backends):
    """Bug: forked readers received each other's responses, and called an intact backup corrupt."""
    addresses = []
    store.reset(lambda number, request: addresses.append(request.client_address))
    backend = backends.backend(ROOT)

    def read_and_close():
        assert backend.read("wal/a").data == OLD
        backend.close()

    backend.read("wal/a")
    run_forked(read_and_close)
    backend.read("wal/a")

    parent_before, child, parent_after = addresses
    assert child != parent_before
    assert parent_after == parent_before


def test_children_read_their_own_bytes_over_ssh(host, backends, tmp_path):
    files = {name: name.encode() * 200_000 for name in "ab"}
    for name, data in files.items():
        (tmp_path / name).write_bytes(data)

    def read_repeatedly(name):
        backend = backends.backend(f"{remotes.ALIAS}:{tmp_path}")
        for _ in range(10):
            assert backend.read(name).data == files[name]  # This uses sftp, and a listing uses a shell.
            assert name in backend.list()

    with environment(host.environ):
        read_repeatedly("a")
        run_forked(*(partial(read_repeatedly, name) for name in files))
        read_repeatedly("b")


def test_a_child_does_not_wait_for_a_download_of_its_parent(store, backends):
    has_begun, may_end = threading.Event(), threading.Event()

    def stall_first_request(number, request):
        if number == 0:
            has_begun.set()
            may_end.wait()

    def read():
        assert file.pread(len(OLD), 0) == OLD

    with contextlib.closing(RangeCache(backends, f"{ROOT}/wal/a")) as file, ThreadPoolExecutor() as threads:
        store.reset(stall_first_request)
        download = threads.submit(read)
        try:
            assert has_begun.wait(TIMEOUT_S)
            run_forked(read)
        finally:
            may_end.set()
        download.result()


def test_a_child_does_not_append_to_the_spool_file_of_its_parent(monkeypatch, tmp_path):
    """Concurrent appends would store a download at another offset than its process has noted."""

    def put_in_child():
        spool.put("child", b"new")
        assert spool.get("child") == b"new"
        assert spool.get("parent") == b"inherited"

    with (tmp_path / "spool").open("w+b", buffering=0) as file:
        monkeypatch.setattr(scratch, "scratch_file", lambda: file)
        monkeypatch.setattr(scratch, "_SPILLING_MEMORY_BYTES", 0)
        spool = scratch.Spool(spills=True)
        spool.put("parent", b"inherited")
        run_forked(put_in_child)

    assert (tmp_path / "spool").read_bytes() == b"inherited"
