"""All nodes and their repository are lost, and the newest backup comes back from the off-site copy."""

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
    first.must_admin("backup")
    first.must_admin("backup-verify")
    first.must_admin("backup-copy", offsite, "--backups-only")
    first.must_admin("verify", "--repo", offsite)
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
    first.must_admin("backup", "--init")  # an empty directory might be an unmounted volume
    status = json.loads(first.must_admin("status", "--wait", "60", "--format", "json"))
    if status["protection"]["window"] is None:
        raise DrillFailed(f"the new repository cannot restore the cluster: {status['reason']}")
