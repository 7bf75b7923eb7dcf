"""Loss of quorum: lose two nodes, and recover from the third node's log and the archive."""

from __future__ import annotations

from tests.procedures.drill import protect
from tests.procedures.drill.stage import Row, Stage


def run(stage: Stage, row: Row) -> None:
    protect.change_over(stage)
    left = stage.follower()
    lost = stage.destroy(keep=left)
    left.stop()
    reached = protect.begin_again(stage, row, left, "--include-tail", str(left.data / "raft/wal"))
    expected = stage.record.state(through=reached)
    stage.came_back(expected)
    stage.check(row, expected, stage.cluster.members, lost)
