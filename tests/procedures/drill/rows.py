"""Table restore: delete a table, and import its rows from the archive while the cluster runs."""

from __future__ import annotations

import time
from datetime import UTC, datetime

from tests.procedures.drill import protect
from tests.procedures.drill.cities import TABLE
from tests.procedures.drill.record import State
from tests.procedures.drill.stage import DrillFailed, Row, Stage


def run(stage: Stage, row: Row) -> None:
    protect.change_over(stage)
    before = stage.record.state()
    until = datetime.fromtimestamp(time.time(), UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")
    node, file = stage.follower(), stage.root / "rows.jsonl"
    stage.terminal.admin(node, "delete-all", TABLE, "--yes")
    with stage.restoring(row):
        stage.terminal.admin(node, "export", TABLE, "--until", until, "--output", file)
        stage.terminal.admin(node, "import", file)
    found = stage.users.rows()
    if {key: value for key, (value, _) in found.items()} != {
        key: value for key, (value, _) in before.rows.items()
    }:
        raise DrillFailed(
            f"{len(before.rows)} rows were in the table, and {len(found)} came back, or other ones"
        )
    expected = State(found, before.last)  # with new revisions
    stage.came_back(expected)
    stage.check(row, expected, stage.cluster.members, before.last)
