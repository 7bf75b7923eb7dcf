"""Calls of `neumann.sync.open` with the same directory and settings return handles of one store.

With other settings, an in-process store refuses the directory as InUse. The tests use `batch_rows_max` as
such a setting. A shared store runs its node in a separate process, which `is_running` detects.
"""

import os
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

import neumann
import neumann.sync
from neumann.errors import InUse, NeumannError, StorageFailed, TooLarge, Unavailable
from tests.client.intercepting import notice_lock_waiter
from tests.embedded.driving import run_program
from tests.support.apps import is_running
from tests.support.polling import wait_until

pytestmark = pytest.mark.integration

both_kinds = pytest.mark.parametrize("shared", [False, True])


def assert_another_process_can_open(directory):
    run_program("import neumann.sync; neumann.sync.open('.').tables()", cwd=directory)


@both_kinds
def test_the_store_closes_with_its_last_handle(tmp_path, shared):
    data = tmp_path / "data"
    first = neumann.sync.open(data, shared=shared)
    first.put("t", "k", 1)
    (tmp_path / "link").symlink_to(data)
    with neumann.sync.open(tmp_path / "link", shared=shared) as second, ThreadPoolExecutor() as pool:
        # Closing the first handle ends its watch and its calls, and frees its lock.
        watching = pool.submit(list, first.watch("other"))
        with first.lock("job"):
            first.close()
            first.close()
        assert isinstance(watching.exception(60), NeumannError)
        with pytest.raises(Unavailable):
            first.get("t", "k")
        with second.lock("job", wait_s=0):
            second.put("t", "k", 2)

        # The first handle can be opened and closed again, which leaves the second one open.
        with first:
            assert first.get("t", "k").value == 2
        second.put("t", "k", 3)

    # The last close has released the directory, so other settings are accepted.
    assert not is_running(data)
    with neumann.sync.open(data, batch_rows_max=3) as db:
        assert db.get("t", "k").value == 3


@both_kinds
def test_an_open_in_each_request_needs_no_descriptors(tmp_path, shared):
    with neumann.sync.open(tmp_path, shared=shared) as db:
        db.put("t", "k", 0)
        descriptors_before = len(os.listdir("/proc/self/fd"))

        handles = [neumann.sync.open(tmp_path, shared=shared) for _ in range(50)]
        for handle in handles:
            handle.update("t", "k", lambda old: old + 1)
        assert len(os.listdir("/proc/self/fd")) < descriptors_before + 10

        for handle in handles:
            handle.close()
        assert db.get("t", "k").value == 50


def test_threads_open_and_close_at_any_time(tmp_path):
    def request(_):
        with neumann.sync.open(tmp_path) as db:
            return db.update("t", "k", lambda old: (old or 0) + 1)

    with ThreadPoolExecutor(3) as pool:
        assert sorted(pool.map(request, range(30))) == list(range(1, 31))


def test_a_dropped_handle_does_not_keep_the_directory(tmp_path):
    """Each new handle replaces the last reference to the previous one, also when the settings change."""
    for rows_max in (3, 3, 4, 4):
        db = neumann.sync.open(tmp_path, batch_rows_max=rows_max)
        db.put("t", "k", rows_max)
    db.close()
    assert_another_process_can_open(tmp_path)


def test_a_refused_block_does_not_keep_a_later_one_open(tmp_path):
    """Bug: the traceback referred to the refused handle, which kept the store open after the second block."""
    refused = neumann.sync.open(tmp_path)
    with neumann.sync.open(tmp_path, batch_rows_max=3) as other:
        other.put("t", "k", 1)
        with pytest.raises(InUse), refused:
            pass

    with neumann.sync.open(tmp_path) as db:
        db.put("t", "k", 2)
    assert_another_process_can_open(tmp_path)

    with refused:
        assert refused.get("t", "k").value == 2


def test_a_failed_store_is_not_shared(tmp_path):
    with neumann.sync.open(tmp_path) as old:
        old.put("t", "k", 1)

        async def fail():
            old.transport.inner.node.fail(OSError("the disk failed"))

        old.transport.run(fail())
        with neumann.sync.open(tmp_path) as new:
            assert new.update("t", "k", lambda value: value + 1) == 2


@both_kinds
def test_the_store_of_a_replaced_directory_is_not_shared(tmp_path, shared):
    old = neumann.sync.open(tmp_path / "data", shared=shared)
    old.put("t", "old", 1)
    shutil.move(tmp_path / "data", tmp_path / "moved")

    with neumann.sync.open(tmp_path / "data", shared=shared) as new:
        new.put("t", "new", 1)

        wait_until(lambda: not is_running(tmp_path / "moved"), "the old node has stopped")
        with pytest.raises(StorageFailed):
            old.close()
        assert [row.key for row in new.scan("t")] == ["new"]


@pytest.mark.release
def test_the_latest_settings_win_within_one_process(tmp_path):
    def opened(value_bytes_max):
        return neumann.sync.open(tmp_path, shared=True, value_bytes_max=value_bytes_max)

    with opened(1000), opened(5000), opened(1000) as db, pytest.raises(TooLarge):
        db.put("t", "k", b"x" * 2000)


@both_kinds
def test_an_inherited_store_is_not_shared(tmp_path, shared):
    """A forked child opens the store itself. That works if it is shared, and else the parent holds it."""
    code = f"""
import os, neumann.sync
db = neumann.sync.open("data", shared={shared})
db.put("t", "parent", 1)
if not (child := os.fork()):
    try:
        with neumann.sync.open("data", shared={shared}, wait_s={30 if shared else 0}) as own:
            assert own.transport.inner is not db.transport.inner
            print(own.get("t", "parent").value)
    except neumann.errors.InUse as error:
        print(error.detail.get("this_process", "parent"))
    raise SystemExit
assert os.waitpid(child, 0)[1] == 0
db.put("t", "parent", 2)
"""
    assert run_program(code, cwd=tmp_path).stdout.strip() == ("1" if shared else "parent")


@pytest.mark.parametrize(
    "changed",
    [
        pytest.param("", id="same settings"),
        pytest.param("batch_rows_max=50", id="other settings", marks=pytest.mark.release),
    ],
)
def test_close_warns_once_if_only_a_dropped_handle_keeps_a_protected_store_open(tmp_path, changed):
    """The program prints the number of warnings after each close. It drops `first` after the first one."""
    code = f"""
import logging, neumann.sync
from neumann.env import local
warnings = []
logging.getLogger("neumann.embedded.sharing").addFilter(warnings.append)
first = neumann.sync.open("data", protect="backups", backup_every=0)
first.update("t", "k", lambda old: 1)
for _ in range(3):
    neumann.sync.open("data", protect="backups", backup_every=0, {changed}).close()
    print(len(warnings))
    first = None
assert local.will_restart("data")
"""
    assert run_program(code, cwd=tmp_path).stdout.split() == ["0", "1", "1"]


async def test_the_async_open_names_this_program(tmp_path):
    async with neumann.open(tmp_path):
        with pytest.raises(InUse) as refused:
            await neumann.open(tmp_path)
    assert refused.value.detail["this_process"]


def test_a_shared_store_that_has_lost_its_directory_does_not_wait_to_lead(tmp_path):
    db = neumann.sync.open(tmp_path / "data", shared=True)
    shutil.move(tmp_path / "data", tmp_path / "moved")
    wait_until(lambda: db.transport.inner._attachment.has_ended, "the loss is noticed")

    with pytest.raises(Unavailable) as raised:
        db.lead("boss", id)
    assert raised.value.detail["unusable"]
    with pytest.raises(StorageFailed):
        db.close()


def test_closing_a_handle_ends_its_wait_for_a_lock(tmp_path, monkeypatch):
    with ThreadPoolExecutor() as pool, neumann.sync.open(tmp_path) as holder, holder.lock("job"):
        waiter = neumann.sync.open(tmp_path)
        is_waiting = notice_lock_waiter(monkeypatch)
        waiting = pool.submit(waiter.lead, "job", id)
        wait_until(is_waiting.is_set, "the waiter has queued for the lock")

        waiter.close()
        assert isinstance(waiting.exception(60), Unavailable)


def test_a_handle_whose_block_failed_holds_nothing_and_opens_at_its_next_call(tmp_path):
    db = neumann.sync.open(tmp_path)
    mail = db.queue("mail")
    with neumann.sync.open(tmp_path, batch_rows_max=3), pytest.raises(InUse), db:
        pass

    with neumann.sync.open(tmp_path) as other:
        other.put("t", "k", 1)
    assert not is_running(tmp_path)

    assert db.get("t", "k").value == 1
    mail.put("welcome")
    db.close()
    assert not is_running(tmp_path)


def test_a_handle_that_is_closed_after_a_failed_block_stays_closed(tmp_path):
    db = neumann.sync.open(tmp_path)
    with neumann.sync.open(tmp_path, batch_rows_max=3), pytest.raises(InUse), db:
        pass

    db.close()
    with pytest.raises(Unavailable):
        db.get("t", "k")
