"""Hot snapshot backup: taken while clients write, brought back on a machine of its own."""

from __future__ import annotations

import time

from tests.procedures.drill.stage import Backup, DrillFailed, Row, Stage
from tests.support.cluster import copy, must

_WRITES_BEFORE_S = 0.5


def make(stage: Stage) -> Backup:
    """Ask any node for a snapshot and copy what is published to the backup host."""
    node = stage.follower()
    with stage.users.trickle():
        time.sleep(_WRITES_BEFORE_S)
        index = int(node.must_request("POST", "/admin/snapshot")["index"])
        metrics = str(node.must_request("GET", "/metrics"))
        copy(node.data / "raft/snapshots", stage.snapshots)
        node.must_admin("cluster-info", "--output", stage.backup / "metadata.json")
    copied = int((stage.snapshots / "latest").readlink().name.partition("-")[0])
    if copied < index:
        raise DrillFailed(f"snapshot {index} was answered, and the newest one published there is {copied}")
    if not any(line.startswith("neumann_snapshot_last_index") for line in metrics.splitlines()):
        raise DrillFailed("/metrics does not show neumann_snapshot_last_index")
    stage.hot_backup = Backup(stage.snapshots, stage.record.state(through=copied))
    return stage.hot_backup


def run(stage: Stage, row: Row) -> None:
    backup = make(stage)
    lost = stage.record.last()
    with stage.alone("snapshot") as machine:
        node = machine.members[0]
        with stage.restoring(row):
            must(["mkdir", "-p", node.data / "raft"])
            copy(backup.path, node.data / "raft/snapshots")
            node.must_admin("init-cluster", "--bootstrap", "--yes")
            machine.start()
        stage.check(row, backup.state, machine.members, lost)
