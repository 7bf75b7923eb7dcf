"""backup-create: takes a backup of a running cluster."""

from __future__ import annotations

import time
from dataclasses import asdict
from typing import Any

import click

from neumann.backup.take import BackupResult, RowCount, take_backup
from neumann.cli import output
from neumann.cli.call import Call, verb
from neumann.cli.directories import open_repository, repo_option
from neumann.cli.endpoint import Endpoint
from neumann.env import priority
from neumann.env.clock import RealClock
from neumann.format.times import time_text

_POLL_S = 0.2
_PAUSE_SHARE, _PAUSE_S_MAX = 4, 1.0


@verb("backup-create")
@click.option("--name", default="", metavar="N", help="A name for this backup, in addition to its id.")
@repo_option
def backup_create(call: Call, name: str, repo: str | None) -> None:
    """Back up the running cluster to a repository while writes continue.

    It runs on any machine that can reach a node. It copies only the table files that the repository lacks,
    reads them back, and waits until the log is archived up to the backup, if the cluster archives its log.

    Exits 4 if the repository has a log that ends before the backup, 6 if it belongs to another cluster, and 8
    without a quorum.
    """
    priority.be_idle()
    with (
        open_repository(call, repo) as repository,
        output.progress("copying", quiet=call.quiet, in_bytes=True) as progress,
    ):
        cluster = _Cluster(call.node)
        done = take_backup(repository, cluster, RealClock(), name=name, config=call.config, progress=progress)
    if done.archived and not done.has_log:
        call.note(f"{repository.location} has no log: only its backups can be restored, no time between them")
    call.show({**asdict(done), "time": time_text(done.time_ns)}, lambda: _text(done))


def _text(done: BackupResult) -> str:
    name = f" ({done.name})" if done.name else ""
    moved = f"{output.size(done.moved_bytes)} of {output.size(done.bytes)} moved"
    return (
        f"{done.id}{name}  {time_text(done.time_ns)}  {output.count(done.rows)} rows  {moved}, read back  "
        f"{output.duration(done.seconds)}"
    )


class _Cluster:
    def __init__(self, node: Endpoint) -> None:
        self._node = node

    def snapshot(self) -> str:
        return str(self._node.post("/admin/snapshot").body["id"])

    def files(self, snapshot_id: str) -> _NodeFiles:
        return _NodeFiles(self._node, f"/admin/snapshots/{snapshot_id}/files")

    def count(self, snapshot_id: str) -> RowCount:
        while (count := self._node.get(f"/admin/snapshots/{snapshot_id}/content").body)["rows"] is None:
            time.sleep(_POLL_S)
        return RowCount(count["rows"], count["content_digest"], count["node_id"])

    def info(self) -> dict[str, Any]:
        return dict(self._node.get("/admin/cluster").body)

    def flush_archive(self) -> bool:
        if not self._node.get("/admin/status").body["archive"]["on"]:
            return False
        self._node.post("/admin/archive/flush")
        return True


class _NodeFiles:
    def __init__(self, node: Endpoint, path: str) -> None:
        self._node = node
        self._path = path

    def open(self, path: str) -> _NodeFile:
        return _NodeFile(self._node, f"{self._path}/{path}")


class _NodeFile:
    """See doors.ReadableFile. After each read it leaves the node alone for some times as long as that took.
    So a busy node is asked less often."""

    def __init__(self, node: Endpoint, path: str) -> None:
        self._node = node
        self._path = path
        self._size = node.read(path, 0, 0)[1]

    def pread(self, length: int, offset: int) -> bytes:
        if length <= 0 or offset >= self._size:
            return b""
        begun_s = time.monotonic()
        data = self._node.read(self._path, offset, offset + length - 1)[0]
        time.sleep(min(_PAUSE_S_MAX, _PAUSE_SHARE * (time.monotonic() - begun_s)))
        return data

    def size(self) -> int:
        return self._size

    def close(self) -> None:
        """Nothing is open."""
