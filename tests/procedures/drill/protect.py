"""All nodes are lost: one line of configuration had protected them, and one command brings them back."""

from __future__ import annotations

import json
import time

from tests.procedures.drill.stage import Row, Stage
from tests.support.cluster import Member

_WRITES_S = 1.0
BACKUP_TIMEOUT_S = 300.0  # it takes only idle time


def reload(stage: Stage) -> None:
    """Give every node the configuration in `stage.sections`."""
    peers = {member.id: member.address for member in stage.cluster.members}
    for member in stage.cluster.members:
        member.write_config(peers, stage.sections)
        member.must_admin("reload")


def change_over(stage: Stage) -> None:
    """Replace archive_command by `protect`, which goes on with the same archive. Nothing is restarted."""
    if "backup" not in stage.sections:
        stage.sections = {"backup": {"protect": str(stage.backup)}}
        reload(stage)
    stage.cluster.wait_for(
        lambda status: (status["archive"].get("protect") or {}).get("last_backup"),
        "a backup by itself",
        BACKUP_TIMEOUT_S,
    )
    with stage.users.trickle():
        time.sleep(_WRITES_S)


def begin_again(stage: Stage, row: Row, first: Member, *words: str) -> int:
    """Restore the end of the archive on this node, and start all. Returns the index that was reached."""
    with stage.restoring(row):
        output = first.must_admin("wal-replay", "--until", "latest", *words, "--yes", "--format", "json")
        stage.cluster.start("--bootstrap")
    stage.cluster.wait_voters(3)
    return int(json.loads(output)["restored"]["index"])


def run(stage: Stage, row: Row) -> None:
    change_over(stage)
    lost = stage.destroy()
    reached = begin_again(stage, row, stage.cluster.members[0])
    expected = stage.record.state(through=reached)
    stage.came_back(expected)
    stage.check(row, expected, stage.cluster.members, lost)
