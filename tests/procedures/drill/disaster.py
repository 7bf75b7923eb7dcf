"""Disaster recovery: lose the site, and restore the tarball on nodes with new addresses.

`run` is a procedure of the drill (see __init__.py).
"""

from __future__ import annotations

from tests.procedures.drill import cold
from tests.procedures.drill.stage import Row, Stage
from tests.support.cluster import Cluster


def run(stage: Stage, row: Row) -> None:
    backup = stage.cold_backup or cold.create_backup(stage)
    stage.write_more()
    last_write = stage.destroy()

    # Restore the first node of a new site. The others start empty, and join it.
    stage.cluster = Cluster(stage.root / "site-b", sections=stage.sections)
    first, *others = stage.cluster.members
    with stage.restoring(row):
        tar_options = ["-C", str(first.data), "--strip-components=3", "var/lib/neumann"]
        stage.terminal.run("tar", "-xzf", backup.path, *tar_options)
        stage.terminal.admin(first, "init-cluster", "--bootstrap", "--yes")
        stage.terminal.start([first], "--bootstrap")
        stage.cluster.wait_serving()
        stage.terminal.start(others, "--bootstrap")
        stage.cluster.wait_serving()
        stage.terminal.admin(first, "cluster-status", "--wait", "30", "--for", "voters=3")

    stage.continue_from(backup.state)
    stage.check(row, backup.state, stage.cluster.members, last_write)
