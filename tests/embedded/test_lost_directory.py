"""The applications of a shared store do not restart it after its data directory is gone.

A shared store runs its node in a separate process, to which every application attaches. An application
restarts that process when it dies, which after a loss would serve an empty or outdated store. Losing only
sockets or lock files is harmless. LOSSES has the functions that damage a directory, by name.
"""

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
    ("loss", "resume_signal"),
    [
        ("deleted", signal.SIGCONT),
        ("replaced", signal.SIGCONT),
        ("segment replaced", signal.SIGCONT),
        ("emptied", signal.SIGKILL),
    ],
)
def test_the_store_is_not_started_again(tmp_path, loss, resume_signal):
    """The directory is lost while the node process is suspended. The process then continues, or is killed."""
    data = tmp_path / "data"
    db = neumann.sync.open(data, shared=True, timeout_s=1)
    db.put("t", "k", 1)

    pid = node_pid(data)
    os.kill(pid, signal.SIGSTOP)
    for name in local.SOCKETS:  # Sockets can't be copied.
        (data / ".run" / name).unlink()
    LOSSES[loss](data)
    files_after_loss = files_in(data).keys()
    os.kill(pid, resume_signal)

    wait_until(lambda: refuses(db), "calls fail")
    with pytest.raises(StorageFailed) as raised:
        db.close()
    assert raised.value.detail == {"lost_directory": str(data)}

    # The process may have created its sockets again, and removes them only after it has reported the loss.
    wait_until(lambda: not command_line(pid), "the node process has ended")
    assert files_in(data).keys() == files_after_loss


@pytest.mark.parametrize("at_exit", [False, True])
def test_a_close_right_after_the_loss_was_noticed_reports_it(tmp_path, monkeypatch, caplog, at_exit):
    """Bug: `close` cleared the error if the thread that had recorded it was still ending."""
    db = neumann.sync.open(tmp_path / "data", shared=True)
    db.put("t", "k", 1)
    hold = Attachment._hold
    is_ending = threading.Event()

    def end_after_detach(self, *names):
        """Delay the thread's last call, which has no names, until the application leaves."""
        if not names:
            is_ending.set()
            self._leaving.wait(60)
        hold(self, *names)

    monkeypatch.setattr(Attachment, "_hold", end_after_detach)
    delete_under_node(tmp_path / "data")
    assert is_ending.wait(60)

    if at_exit:
        caplog.clear()
        monkeypatch.setattr(
            "neumann.env.exit_code.fail", lambda: None
        )  # It would change pytest's own exit code.
        _detach_all()  # the exit handler
        assert any(
            isinstance(argument, StorageFailed) for record in caplog.records for argument in record.args
        )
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
        assert app("in_child()") == 3  # The child's put has raised.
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
        pid = node_pid(tmp_path)
        os.kill(pid, signal.SIGSTOP)

        # Leave the files as in the middle of an installation: the journal says where the log belongs.
        (tmp_path / names.SCRATCH).mkdir(exist_ok=True)
        scratch_wal = f"{names.SCRATCH}/wal"
        (tmp_path / "raft/wal").rename(tmp_path / scratch_wal)
        move = (scratch_wal, "raft/wal")
        install = journal.encode(journal.Journal("install", (), (move,), ()))
        write_durable(RealDisk(), names.Paths(str(tmp_path)).journal, install)

        os.kill(pid, signal.SIGKILL)
        assert db.get("t", "k").value == 1
