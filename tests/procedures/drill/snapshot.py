"""Hot snapshot backup: take a snapshot while clients write, and restore it on a spare node."""

from __future__ import annotations

from tests.procedures.drill.stage import Backup, DrillFailed, Row, Stage


def make(stage: Stage) -> Backup:
    """Ask any node for a snapshot and copy what is published to the backup host."""
    node = stage.follower()
    with stage.users.trickle():
        stage.wait_for_writes()
        index = int(stage.terminal.request(node, "POST", "/admin/snapshot")["index"])
        metrics = str(stage.terminal.request(node, "GET", "/metrics"))
        stage.terminal.copy(node.data / "raft/snapshots", stage.snapshots)
        stage.terminal.admin(node, "cluster-info", "--output", stage.backup / "metadata.json")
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
            stage.terminal.run("mkdir", "-p", node.data / "raft")
            stage.terminal.copy(backup.path, node.data / "raft/snapshots")
            stage.terminal.admin(node, "init-cluster", "--bootstrap", "--yes")
            stage.start(machine)
        stage.check(row, backup.state, machine.members, lost)
