"""Continuous archiving: check the archived log for gaps, and replay it on a spare node."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from tests.procedures.drill.stage import DrillFailed, Row, Stage, wait_until
from tests.support.cluster import BIN, must
from tests.support.cluster import run as run_command

_COPY_ATTEMPTS = 20
_SEGMENTS = 2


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
        stage.say(f"clients write while archive_command copies {_SEGMENTS} segments to backup/wal")
        for _ in range(_SEGMENTS):
            _wait_for_segment(stage)
        stage.wait_for_writes()  # The site is lost in the middle of a segment.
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
            output = stage.terminal.admin(node, "wal-replay", *words, "--format", "json")
            report = json.loads(output)["restored"]
            stage.start(machine)
        if report["index"] < claimed:
            raise DrillFailed(
                f"archived through {claimed}, said the leader; the replay reached {report['index']}"
            )
        stage.check(row, stage.record.state(through=report["index"]), machine.members, lost)


def _wait_for_segment(stage: Stage) -> None:
    """Wait until the leader reports a write as archived that is made after this call."""
    leader = stage.cluster.leader()
    stage.wait_for_writes()
    index = stage.record.last().index
    wait_until(
        lambda: leader.must_request("GET", "/admin/status")["archive"]["through"] >= index,
        f"entry {index} was not archived",
    )


def _copy(stage: Stage) -> Path:
    """The archive as the loss of the whole site would leave it, without half-written files."""
    rescued = stage.root / "rescued-wal"
    for _ in range(_COPY_ATTEMPTS):
        before = must(["ls", "-l", "--full-time", stage.archive])
        must(["rm", "-rf", rescued])
        stage.terminal.copy(stage.archive, rescued)
        if must(["ls", "-l", "--full-time", stage.archive]) == before:
            return rescued
    raise DrillFailed("the archive never stood still for the time of a copy")
