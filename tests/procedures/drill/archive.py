"""Continuous archiving: no gap in it, nothing claimed that is not there, and all of it replayed."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

from tests.procedures.drill.stage import ARCHIVE_TIMEOUT_S, DrillFailed, Row, Stage
from tests.support.cluster import BIN, copy, must
from tests.support.cluster import run as run_command

_COPY_ATTEMPTS = 20


def listed(directory: Path) -> dict[str, Any]:
    """The output of `wal-list` for an archive. DrillFailed names the gap if it has one. It asks no node: the
    cluster may have archived more since the copy."""
    ended = run_command([BIN / "neumann-admin", "wal-list", "--wal-dir", directory, "--format", "json"])
    if ended.code:
        raise DrillFailed(f"wal-list ended with {ended.code}: {ended.err.strip()}")
    catalog: dict[str, Any] = json.loads(ended.out)
    if catalog["wrong"]:
        raise DrillFailed(f"the archive has a gap or a damaged file: {'; '.join(catalog['wrong'])}")
    return catalog


def check_end(stage: Stage) -> None:
    """After all procedures: everything that was archived is there, without a gap."""
    listed(stage.archive)
    if not stage.cluster.running():
        return
    last_file = stage.cluster.leader().status()["archive"]["last_file"]
    if last_file and not (stage.current_archive / last_file).exists():
        raise DrillFailed(f"the archive has a gap at its end: {last_file} was archived, says the leader")


def run(stage: Stage, row: Row) -> None:
    with stage.users.trickle():
        time.sleep(2.5 * ARCHIVE_TIMEOUT_S)
        claimed = stage.cluster.leader().status()["archive"]["through"]
    lost = stage.record.last()
    rescued = _copy(stage)
    catalog = listed(rescued)
    end = max(window["last_index"] for window in catalog["windows"])
    if end < claimed:
        gap = f"entries {end + 1}..{claimed} are missing at its end"
        raise DrillFailed(f"the archive has a gap: {gap}, though the leader said that they were archived")
    with stage.alone("archive") as machine:
        node = machine.members[0]
        with stage.restoring(row):
            words = ["--wal-dir", str(rescued), "--until", "latest", "--as-new-cluster", "--yes"]
            report = json.loads(node.must_admin("wal-replay", *words, "--format", "json"))["restored"]
            machine.start()
        if report["index"] < claimed:
            raise DrillFailed(
                f"archived through {claimed}, said the leader; the replay reached {report['index']}"
            )
        stage.check(row, stage.record.state(through=report["index"]), machine.members, lost)


def _copy(stage: Stage) -> Path:
    """The archive as the loss of the whole site would leave it, without half-written files."""
    rescued = stage.root / "rescued-wal"
    for _ in range(_COPY_ATTEMPTS):
        before = must(["ls", "-l", "--full-time", stage.archive])
        must(["rm", "-rf", rescued])
        copy(stage.archive, rescued)
        if must(["ls", "-l", "--full-time", stage.archive]) == before:
            return rescued
    raise DrillFailed("the archive never stood still for the time of a copy")
