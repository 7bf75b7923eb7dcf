"""An application tells a rejoin from a lost log, even before its node process has reported the rejoin.

In a rejoin, a member moves its state to `aside/` and gets it again from its cluster. `DirectoryGuard` records
the phases that the node process reports ("ready", "waiting"), and its `check` raises if the log is lost.
"""

import shutil
from contextlib import nullcontext

import pytest

from neumann.backup.data_directory import swap
from neumann.embedded.control_messages import READY, WAITING
from neumann.embedded.directory_guard import DirectoryGuard
from neumann.env.disk import RealDisk
from neumann.errors import StorageFailed
from neumann.format.names import Paths


@pytest.mark.parametrize(
    ("events", "is_lost"),
    [
        pytest.param("ready rejoin", False, id="a rejoin is not reported yet"),
        pytest.param("ready rejoin waiting", False, id="a rejoin is reported"),
        pytest.param("rejoin ready", False, id="an earlier report is read after the rejoin"),
        pytest.param("ready rejoin join ready rejoin", False, id="a second rejoin"),
        pytest.param("ready repair delete-raft", True, id="a corrupt snapshot explains no loss"),
        pytest.param("rejoin join ready delete-raft", True, id="an earlier rejoin explains no loss"),
        pytest.param("ready rejoin join delete-log", True, id="a finished rejoin explains no loss"),
    ],
)
def test_a_missing_log_is_a_loss_unless_the_node_is_rejoining(tmp_path, events, is_lost):
    """Bug: `close` just after a rejoin reported a lost directory, and advised a restore."""
    root = str(tmp_path)
    guard = DirectoryGuard()

    def join():
        (tmp_path / "raft/wal").mkdir(parents=True)
        (tmp_path / "raft/wal/segment").touch()
        (tmp_path / "raft/vote").touch()

    actions = {
        "join": join,
        "ready": lambda: guard.record(root, READY),
        "waiting": lambda: guard.record(root, WAITING),
        "rejoin": lambda: swap.set_aside(RealDisk(), Paths(root), "rejoin", 0),
        "repair": lambda: (tmp_path / "aside/2027-01-01T000000Z/snapshot").mkdir(parents=True),
        "delete-log": (tmp_path / "raft/wal/segment").unlink,
        "delete-raft": lambda: shutil.rmtree(tmp_path / "raft"),
    }

    for event in ["join", *events.split()]:
        actions[event]()

    with pytest.raises(StorageFailed) if is_lost else nullcontext():
        guard.check(root)
