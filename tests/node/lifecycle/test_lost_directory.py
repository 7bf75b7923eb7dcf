"""A node stops when its data directory or its open log segment is gone, and leaves that path alone.

It checks their inodes every _CHECK_S. LOSSES has the ways to lose them, such as deleting or replacing the
directory. The last two tests cover the lock file, which earlier releases lock with `flock` alone.
"""

import asyncio
import errno
import fcntl
import os
import shutil
import threading
import time

import pytest

import neumann
from neumann.env.disk import RealDisk
from neumann.env.lock import lock_holder
from neumann.errors import InUse, StorageFailed, Unavailable
from neumann.node.node import Node
from neumann.runtime import real_env
from tests.node.lifecycle.losses import LOSSES, files_in, replace_with_copy
from tests.support.nodes import config_of, keys_of, leads, one_node, put
from tests.support.polling import until


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch):
    monkeypatch.setattr("neumann.node.lifecycle.directory._CHECK_S", 0.01)


async def idle_node(tmp_path):
    """Start a single node, write a row, and wait until its I/O thread is idle."""
    node = await Node.start(config_of(tmp_path), real_env(), bootstrap=True)
    await until(lambda: leads(node), "it leads")
    await node.write(put("before"))
    await node.replica.io_threads.io.run(lambda: None)
    return node


def finish_the_running_check(node):
    """Wait for a running check, which would recreate the lock file during a deletion, and so make that fail.

    This blocks the loop, so no further check begins before the caller's next `await`.
    """
    for io_thread in (node.host.io_thread, node.replica.io_threads.wal):
        finished = threading.Event()
        io_thread.submit(finished.set, lambda result, error: None)
        assert finished.wait(60)


@pytest.mark.parametrize("loss", LOSSES)
async def test_the_node_stops(tmp_path, loss):
    node = await idle_node(tmp_path)
    data = tmp_path / "n1"
    finish_the_running_check(node)

    LOSSES[loss](data)
    paths_after_loss = files_in(data).keys()

    await until(node.failed.done, "the node has failed")
    assert node.failed.result().detail == {"lost_directory": str(data)}
    with pytest.raises(Unavailable):
        await node.write(put("after"))
    with pytest.raises(StorageFailed):
        await node.stop()
    assert files_in(data).keys() == paths_after_loss


@pytest.mark.parametrize("step", ["snapshot", "stop"])
async def test_a_replacement_is_not_touched_before_the_next_check(tmp_path, monkeypatch, step):
    monkeypatch.setattr("neumann.node.lifecycle.directory._CHECK_S", 3600)
    node = await idle_node(tmp_path)
    data = tmp_path / "n1"
    replace_with_copy(data)
    copy = files_in(data)

    if step == "snapshot":
        with pytest.raises(neumann.NeumannError):
            await node.snapshot()
    with pytest.raises(StorageFailed):
        await node.stop()

    assert files_in(data) == copy


async def test_an_application_that_blocks_the_loop_gets_no_acknowledgement(tmp_path):
    db = await neumann.open(tmp_path / "data")
    for number in range(50):  # After many lone writes, the node commits each one inline.
        await db.put("t", "k", number)
    finish_the_running_check(db.node)

    shutil.rmtree(tmp_path / "data")
    time.sleep(1.6)  # A check is overdue after 1.5 s.

    with pytest.raises(Unavailable):
        await db.put("t", "after", 1)
    with pytest.raises(StorageFailed):
        await db.close()
    assert not (tmp_path / "data").exists()


class FailingLookups(RealDisk):
    """A disk on which the next `failures` calls of `stat` fail with an I/O error."""

    failures = 0

    def stat(self, path):
        if self.failures > 0:
            self.failures -= 1
            raise OSError(errno.EIO, "Input/output error", path)
        return super().stat(path)


@pytest.mark.integration
async def test_failed_lookups_and_deleted_snapshots_are_harmless(tmp_path):
    env = real_env()
    env.disk = disk = FailingLookups()
    async with one_node(config_of(tmp_path), env) as node:
        await node.write(put("a"))
        await node.snapshot()

        (tmp_path / "n1/aside").mkdir(exist_ok=True)
        for name in ("raft/snapshots", "aside"):
            shutil.rmtree(tmp_path / "n1" / name)
        disk.failures = 12
        await until(lambda: disk.failures <= 0, "several checks have failed")

        await node.write(put("b"))
        assert await keys_of(node) == ["a", "b"]


def lock_as_earlier_releases(path):
    """Lock the file as earlier releases do, and return it. Closing it releases the lock."""
    file = path.open("a")
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        raise
    return file


def test_a_deleted_lock_file_admits_no_second_holder(tmp_path):
    path = tmp_path / "lock"
    lock = RealDisk().lock(str(path))
    with pytest.raises(BlockingIOError):
        lock_as_earlier_releases(path)

    # The lock outlasts its file, and still names its holder.
    path.unlink()
    with pytest.raises(InUse):
        RealDisk().lock(str(path))
    assert not path.exists()
    assert lock_holder(str(path)) == os.getpid()

    # After its release, the lock of an earlier release keeps this one out in turn.
    lock.release()
    with lock_as_earlier_releases(path), pytest.raises(InUse):
        RealDisk().lock(str(path))
    RealDisk().lock(str(path)).release()


async def test_a_node_locks_a_new_file_for_earlier_releases_or_stops(tmp_path):
    node = await idle_node(tmp_path)
    path = tmp_path / "n1/lock"

    # The node recreates a deleted lock file, and locks it.
    path.unlink()
    await until(lambda: path.exists() and path.read_text() == f"{os.getpid()}\n", "the file is back")
    with pytest.raises(BlockingIOError):
        lock_as_earlier_releases(path)
    await node.write(put("after"))

    # It stops if a file that another process has locked takes its place.
    with lock_as_earlier_releases(tmp_path / "taken"):
        (tmp_path / "taken").rename(path)
        assert isinstance(await asyncio.wait_for(node.failed, 20), StorageFailed)
        with pytest.raises(StorageFailed):
            await node.stop()
