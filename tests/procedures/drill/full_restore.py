"""Full cluster restore: lose all nodes, and unpack one node's tarball on all three."""

from __future__ import annotations

from tests.procedures.drill import cold
from tests.procedures.drill.stage import Row, Stage


def run(stage: Stage, row: Row) -> None:
    backup = stage.cold_backup or cold.make(stage)
    stage.write_more()
    lost = stage.destroy()

    restore = stage.root / "restore"
    with stage.restoring(row):
        stage.terminal.run("mkdir", "-p", restore)
        stage.terminal.run("tar", "-xzf", backup.path, "-C", restore)
        for member in stage.cluster.members:
            for part in ("raft", "store"):
                stage.terminal.copy(restore / "var/lib/neumann" / part, member.data / part)
        stage.start(stage.cluster, "--bootstrap")
    stage.cluster.wait_voters(3)
    stage.came_back(backup.state)
    stage.check(row, backup.state, stage.cluster.members, lost)
