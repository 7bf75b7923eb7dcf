"""The applications of a shared store do not restart it after its directory is gone."""

import os
import signal
import threading

import pytest

import neumann.sync
from neumann.embedded.attachment import Attachment, _detach_all
from neumann.env import local
from neumann.env.disk import RealDisk
from neumann.env.files import write_durable
from neumann.errors import StorageFailed, Unavailable
from neumann.format import journal, names
from tests.embedded.driving import delete_under_node
from tests.node.lifecycle.losses import LOSSES, files_in
from tests.support.apps import App, node_pid
from tests.support.polling import wait_until
from tests.support.process import command_line

pytestmark = pytest.mark.integration


def refuses(db):
    try:
        db.get("t", "k")
    except Unavailable:
        return True
    return False


@pytest.mark.parametrize(
    ("loss", "number"),
    [
        ("deleted", signal.SIGCONT),
        ("replaced", signal.SIGCONT),
        ("segment replaced", signal.SIGCONT),
        ("emptied", signal.SIGKILL),
    ],
)
def test_the_store_is_not_started_again(tmp_path, loss, number):
    data = tmp_path / "data"
    db = neumann.sync.open(data, shared=True, timeout_s=1)
    db.put("t", "k", 1)
    os.kill(pid := node_pid(data), signal.SIGSTOP)
    for name in local.SOCKETS:  # Sockets can't be copied.
        (data / ".run" / name).unlink()
    LOSSES[loss](data)
    left = files_in(data).keys()
    os.kill(pid, number)
    wait_until(lambda: refuses(db), "calls fail")
    with pytest.raises(StorageFailed) as raised:
        db.close()
    assert raised.value.detail == {"lost_directory": str(data)}
    # The process may have created its sockets again, and removes them only after it has reported the loss.
    wait_until(lambda: not command_line(pid), "the node process has ended")
    assert files_in(data).keys() == left


@pytest.mark.parametrize("at_exit", [False, True])
def test_a_close_right_after_the_loss_was_noticed_reports_it(tmp_path, monkeypatch, caplog, at_exit):
    """Bug: `close` cleared the error if the thread that had recorded it was still ending."""
    db = neumann.sync.open(tmp_path / "data", shared=True)
    db.put("t", "k", 1)
    hold, is_ending = Attachment._hold, threading.Event()

    def end_after_detach(self, *names):
        if not names:
            is_ending.set()
            self._leaving.wait(60)
        hold(self, *names)

    monkeypatch.setattr(Attachment, "_hold", end_after_detach)
    delete_under_node(tmp_path / "data")
    assert is_ending.wait(60)
    if at_exit:
        caplog.clear()
        _detach_all()
        assert any(isinstance(one, StorageFailed) for record in caplog.records for one in record.args)
    with pytest.raises(StorageFailed):
        db.close()


def test_a_worker_that_is_forked_later_does_not_start_it_either(tmp_path):
    before = """
import os
def in_child():
    if pid := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    try:
        db.put("t", "k", 1)
    except NeumannError:
        os._exit(3)
    os._exit(0)
"""
    with App(tmp_path / "data", before=before, shared=True, timeout_s=1).opened() as app:
        delete_under_node(app.data)
        assert app("in_child()") == 3
    assert not (tmp_path / "data").exists()


def test_deleted_lock_files_do_not_disturb_a_replacement(tmp_path):
    with neumann.sync.open(tmp_path, shared=True) as db:
        db.put("t", "k", 1)
        for name in ("lock", ".run/node.lock", ".run/start.lock"):
            (tmp_path / name).unlink()
        with neumann.sync.open(tmp_path, shared=True, retain_entries=50_000) as newer:
            newer.put("t", "other", 2)
            assert db.get("t", "other").value == 2


def test_deleted_sockets_come_back(tmp_path):
    with neumann.sync.open(tmp_path, shared=True) as db:
        db.put("t", "k", 1)
        for path in tmp_path.glob(".run/*"):
            path.unlink()
        with neumann.sync.open(tmp_path, shared=True) as second:
            second.put("t", "k", second.get("t", "k").value + 1)
            assert db.get("t", "k").value == 2


def test_a_node_that_is_killed_while_it_moves_its_log_is_restarted(tmp_path):
    with neumann.sync.open(tmp_path, shared=True) as db:
        db.put("t", "k", 1)
        os.kill(pid := node_pid(tmp_path), signal.SIGSTOP)
        (tmp_path / names.SCRATCH).mkdir(exist_ok=True)
        move = f"{names.SCRATCH}/wal", "raft/wal"
        (tmp_path / move[1]).rename(tmp_path / move[0])
        install = journal.encode(journal.Journal("install", (), (move,), ()))
        write_durable(RealDisk(), names.Paths(str(tmp_path)).journal, install)
        os.kill(pid, signal.SIGKILL)
        assert db.get("t", "k").value == 1
