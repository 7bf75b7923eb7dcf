"""Off-site copy: lose all nodes and their repository, and restore from the copy."""

from __future__ import annotations

import json
import shutil

from tests.procedures.drill import protect
from tests.procedures.drill.stage import DrillFailed, Row, Stage


def run(stage: Stage, row: Row) -> None:
    protect.change_over(stage)
    settings = {**stage.sections["backup"], "copy_every": "7d"}
    stage.sections = {"backup": settings}
    protect.reload(stage)
    repository = stage.root / str(settings["protect"])
    offsite = stage.root / "offsite"
    offsite.mkdir()
    first = stage.cluster.members[0]
    expected = stage.record.state()
    stage.terminal.admin(first, "backup")
    stage.terminal.admin(first, "backup-verify")
    stage.terminal.admin(first, "backup-copy", offsite, "--backups-only")
    stage.terminal.admin(first, "verify", "--repo", offsite)
    stage.cluster.wait_for(
        lambda status: (status["protection"] or {}).get("copy", {}).get("target") == str(offsite),
        "the copy in the status",
    )
    stage.users.put("written after the copy", "lost with the repository")
    lost = stage.destroy()
    shutil.rmtree(repository)
    repository.mkdir()
    protect.begin_again(stage, row, first, "--repo", str(offsite))
    stage.came_back(expected)
    stage.check(row, expected, stage.cluster.members, lost)
    stage.terminal.admin(first, "backup", "--init")  # an empty directory might be an unmounted volume
    status = json.loads(stage.terminal.admin(first, "status", "--wait", "60", "--format", "json"))
    if status["protection"]["window"] is None:
        raise DrillFailed(f"the new repository cannot restore the cluster: {status['reason']}")
