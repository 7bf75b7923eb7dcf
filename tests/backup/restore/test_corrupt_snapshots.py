"""Corrupt snapshots: another one leads to the target, or the error names the corruption."""

from __future__ import annotations

from pathlib import Path

import pytest

from neumann.backup.archive.targets import parse_target
from neumann.env.disk import RealDisk
from neumann.errors import ArchiveGap, Corrupt
from tests.backup.restore.restoring import request
from tests.support.bits import flip
from tests.support.histories import Cluster, make_env, segment_files
from tests.support.restores import plan_restore

DISK = RealDisk()


def _backed_up(tmp_path: Path) -> tuple[Cluster, Path]:
    """An archive with a snapshot between its two entries, and the only table of that snapshot."""
    cluster = Cluster.fresh(DISK, str(tmp_path), 11)
    backup = f"{cluster.archive}-snapshots"
    cluster.put("a", 1)
    manifest = cluster.snapshot(backup)
    cluster.put("b", 1)
    cluster.seal()
    (table,) = Path(backup, manifest.snapshot_id).glob("*.table")
    return cluster, table


def test_a_corrupt_snapshot_is_skipped_and_reported(tmp_path: Path) -> None:
    cluster, table = _backed_up(tmp_path)
    flip(table, 12)
    plan = plan_restore(make_env(DISK), request(parse_target(until="latest"), cluster, f"{tmp_path}/r"))
    assert any("corrupt and not used" in note for note in plan.notes)
    assert plan.path.snapshot.kind == "the empty initial state"


def test_a_corrupt_snapshot_that_is_needed_is_named(tmp_path: Path) -> None:
    """Bug: if nothing else led to the target, a flipped byte of a table was reported as a gap in the log,
    with that exit code, and without the name of the corrupt file."""
    cluster, table = _backed_up(tmp_path)
    segment_files(cluster.archive)[0].unlink()
    good = table.read_bytes()
    wanted = request(parse_target(until="latest"), cluster, f"{tmp_path}/r")
    flip(table, 12)
    with pytest.raises(Corrupt, match=f"{table.parent} is corrupt: .*{table.name}") as refused:
        plan_restore(make_env(DISK), wanted)
    assert "copy it again" in refused.value.remedy
    assert "missing from the archive" in refused.value.remedy
    table.unlink()
    with pytest.raises(ArchiveGap) as incomplete:
        plan_restore(make_env(DISK), wanted)
    assert f"{table.parent} is not used" in incomplete.value.remedy
    table.write_bytes(good)
    assert plan_restore(make_env(DISK), wanted).path.cut.index == cluster.archived_end.last
