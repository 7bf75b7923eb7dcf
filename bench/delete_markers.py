"""A probe and a restore on a versioned MinIO bucket, where each replaced upload has left a delete marker."""

# Real uploads would take hours, so one deleted object is copied in MinIO's directory. The markers are first
# added to the log before the newest backup, and then as many to the log after it.

from __future__ import annotations

import os
import shutil
import statistics
import time
from collections.abc import Sequence
from pathlib import Path

from bench.harness import s3_node
from bench.harness.load import LoadFailed, Missing
from bench.harness.measured import Measured, growth, progress
from bench.harness.s3_node import PREFIX, TIMEOUT_S, S3Node
from bench.harness.stage import OURS, Stage
from neumann.backup.archive.log_keys import first_index_of
from tests.support import remotes
from tests.support.remotes import BUCKET, Minio

_SEGMENTS, _QUICK_SEGMENTS = 360, 40
_MARKERS_PER_SEGMENT = 240
"""As with constant writes and the default settings."""
_STALE_S = 3.5
"""After this time, a status request starts a new probe."""


def measure(stage: Stage) -> Measured:
    if shutil.which(remotes.minio_program()) is None:
        raise Missing(
            "minio is not installed; install it with: micromamba install -c conda-forge minio-server"
        )
    root, segments = stage.root / "delete_markers", _QUICK_SEGMENTS if stage.quick else _SEGMENTS
    root.mkdir()
    wal = root / "data" / BUCKET / PREFIX / "wal"
    figures = {"markers": float(segments * _MARKERS_PER_SEGMENT)}
    with remotes.minio(root) as minio, s3_node.running(root / "node", minio.environ) as node:
        node.archive(segments)
        backup_index = node.back_up()
        node.archive(segments)
        names = sorted(path.name for path in wal.glob("*.wal"))
        old = [name for name in names if first_index_of(name) <= backup_index]
        for case, marked in (("none", []), ("old", old[:segments]), ("both", names[-segments:])):
            progress(f"delete_markers: {case}")
            _add_markers(minio, wal, marked)
            figures[f"{case}_probe_s"] = statistics.median(_probe_s(node) for _ in range(stage.rounds))
            node.cluster.stop()
            started_s = time.monotonic()
            node.restore(root / case)
            figures[f"{case}_restore_s"] = time.monotonic() - started_s
            node.start()
    meaning = "the time of a probe, with delete markers before the newest backup"
    return Measured("delete_markers", meaning, ({OURS: figures},), growth("old_probe_s", "none_probe_s"))


def _add_markers(minio: Minio, wal: Path, segments: Sequence[str]) -> None:
    """Add deleted objects whose names follow those of these segments."""
    if not segments:
        return
    client, first = minio.client(), f"{segments[0]}.deleted"
    client.put_object(Bucket=BUCKET, Key=f"{PREFIX}/wal/{first}", Body=bytes(200))
    client.delete_object(Bucket=BUCKET, Key=f"{PREFIX}/wal/{first}")
    versions = (wal / first / "xl.meta").read_bytes()
    for segment in segments:
        for number in range(_MARKERS_PER_SEGMENT):
            (directory := wal / f"{segment}.deleted-{number}").mkdir()
            (directory / "xl.meta").write_bytes(versions)
    os.sync()
    listed = client.list_object_versions(Bucket=BUCKET, Prefix=f"{PREFIX}/wal/{first}-")
    if len(listed.get("DeleteMarkers", ())) != _MARKERS_PER_SEGMENT:
        raise LoadFailed("this release of MinIO does not list the copied delete markers")


def _probe_s(node: S3Node) -> float:
    """A status request waits only briefly for its probe, so this polls for the result."""
    _wait_for_probe(node, None)
    time.sleep(_STALE_S)
    last, started_s = node.protection()["last_probe"], time.monotonic()
    node.get("/admin/status")
    _wait_for_probe(node, last)
    return time.monotonic() - started_s


def _wait_for_probe(node: S3Node, last: str | None) -> None:
    deadline_s = time.monotonic() + TIMEOUT_S
    while (node.protection()["last_probe"] or None) == last:
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"no probe has ended after {TIMEOUT_S:g} s")
        time.sleep(0.1)
