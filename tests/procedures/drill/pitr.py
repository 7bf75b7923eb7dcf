"""Point-in-time recovery: lose all nodes, and restore to a time between two known writes."""

from __future__ import annotations

import time
from datetime import UTC, datetime

from tests.procedures.drill import snapshot
from tests.procedures.drill.stage import Row, Stage

_APART_S = 0.05


def run(stage: Stage, row: Row) -> None:
    backup = stage.hot_backup or snapshot.make(stage)
    last_good = stage.users.put("ljubljana", {"mayor": "before the accident"})
    time.sleep(_APART_S)
    instant = datetime.fromtimestamp(time.time(), UTC).isoformat(timespec="microseconds")
    until = instant.replace("+00:00", "Z")
    time.sleep(_APART_S)
    stage.users.put("ljubljana", {"mayor": "after the accident"})
    expected = stage.record.state(through=last_good.index)
    stage.terminal.admin(stage.follower(), "archive-flush", "--timeout", "30")
    stage.destroy()

    first, *others = stage.cluster.members
    with stage.restoring(row):
        stage.terminal.run("mkdir", "-p", first.data / "raft/snapshots")
        snapshots, data = backup.path.relative_to(stage.root), first.data.relative_to(stage.root)
        stage.terminal.shell(f"cp {snapshots}/latest/* {data}/raft/snapshots/")
        stage.terminal.admin(first, "wal-replay", "--wal-dir", stage.archive, "--until", until, "--yes")
        stage.terminal.start([first], "--bootstrap")
        stage.cluster.wait_serving()
        stage.terminal.start(others, "--bootstrap")
        stage.cluster.wait_serving()
    stage.cluster.wait_voters(3)
    stage.came_back(expected)
    stage.check(row, expected, stage.cluster.members, last_good)
