"""backup-create: makes a backup of a running cluster in a repository."""

from __future__ import annotations

import re
import time
from dataclasses import asdict
from typing import Any

import click

from neumann.backup import create as engine
from neumann.backup.extent import note_log
from neumann.backup.known_log import open_log
from neumann.backup.repository import BACKUP, CLUSTER, RepositoryFiles
from neumann.cli import output
from neumann.cli.call import Call, verb
from neumann.cli.directories import open_repository, repo_option
from neumann.cli.endpoint import Endpoint
from neumann.env import priority
from neumann.env.files import read_file
from neumann.errors import ArchiveGap, BadInput, NeumannError, OutcomeUnknown, RefusedByState, Unavailable
from neumann.format import names
from neumann.format.manifest import Manifest
from neumann.format.times import time_text

_POLL_S = 0.2
_PAUSE_SHARE, _PAUSE_S_MAX = 4, 1.0
_SECRET = re.compile(r"(\w*(?:SECRET|PASSWORD|TOKEN|KEY)\w*=)\S+", re.IGNORECASE)
_NAME_CHARS_MAX = 100


@verb("backup-create")
@click.option("--name", default="", metavar="N", help="A name for this backup, beside its id.")
@repo_option
def backup_create(call: Call, name: str, repo: str | None) -> None:
    """Make a backup of the running cluster in a repository. Writes go on meanwhile.

    It runs on a node or on any other machine, and asks one node. It copies only the tables that the
    repository lacks, checks them, and waits until the log up to the backup is archived, if the cluster
    archives its log.

    Exits 4 if the repository has a log that ends before the backup, 6 if it belongs to another cluster, and 8
    if no majority answers.
    """
    begun_s = time.monotonic()
    priority.be_idle()
    with open_repository(call, repo) as repository:
        _check_name(repository, name)
        made = _snapshot(call, repository)
        node = _NodeFiles(call.node, made["id"])
        node.content()  # another member begins to count
        source = engine.Source(read_file(node, names.MANIFEST), node)
        with output.progress("copying", quiet=call.quiet, in_bytes=True) as advance:
            copied = engine.create(repository, source, time.time_ns(), advance)
        counted = _wait_counted(call, node)
        record = {
            "name": name,
            "cluster_id": copied.manifest.history.cluster_id.hex(),
            "rows": counted["rows"],
            "content_digest": counted["content_digest"],
            "counted_by": counted["node_id"],
            "created_ns": time.time_ns(),
        }
        repository.write_record(BACKUP, made["id"], record)
        _write_facts(call, repository)
        archived = _wait_archived(call, repository, copied.manifest)
        note_log(repository)
    body = {
        "id": made["id"],
        "name": name,
        "time": made["time"],
        "rows": counted["rows"],
        "content_digest": counted["content_digest"],
        "counted_by": counted["node_id"],
        "moved_bytes": copied.moved_bytes,
        "bytes": copied.bytes,
        "archived": archived,
        "seconds": round(time.monotonic() - begun_s, 3),
    }
    call.show(body, lambda: _created_text(body))


def _created_text(body: dict[str, Any]) -> str:
    name = f" ({body['name']})" if body["name"] else ""
    moved = f"{output.size(body['moved_bytes'])} of {output.size(body['bytes'])} moved"
    return (
        f"{body['id']}{name}  {body['time']}  {output.count(body['rows'])} rows  {moved}, read back  "
        f"{output.duration(body['seconds'])}"
    )


def _check_name(repository: RepositoryFiles, name: str) -> None:
    if not name:
        return
    if name == "latest" or names.parse_snapshot(name) or len(name) > _NAME_CHARS_MAX:
        raise BadInput(f"{name!r:.120} is no name for a backup", remedy="choose another one")
    taken = [backup.id for backup in repository.backups() if backup.name == name]
    if taken:
        raise RefusedByState(f"the backup {taken[0]} has the name {name}", remedy="choose another one")


def _snapshot(call: Call, repository: RepositoryFiles) -> dict[str, Any]:
    """Let the cluster make a snapshot. Without a majority, the error names the newest backup."""
    try:
        return dict(call.node.post("/admin/snapshot").body)
    except (Unavailable, OutcomeUnknown) as error:
        complete = [backup for backup in repository.backups(with_records=False) if backup.is_complete]
        newest = "there is no backup yet"
        if complete:
            found = complete[0]
            newest = f"the newest backup is {found.id}, of {time_text(found.published.time_ns)}"
        raise Unavailable(
            f"no backup was made: {error.message}; {newest}", remedy=error.remedy or "try again"
        ) from error


class _NodeFiles:
    """The files of a published snapshot on a node, over HTTP."""

    def __init__(self, node: Endpoint, snapshot_id: str) -> None:
        self._node = node
        self._path = f"/admin/snapshots/{snapshot_id}"

    def open(self, path: str) -> _NodeFile:
        return _NodeFile(self._node, f"{self._path}/files/{path}")

    def content(self) -> dict[str, Any]:
        """What a member has counted; `rows` is None while it counts."""
        return dict(self._node.get(f"{self._path}/content").body)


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


def _wait_counted(call: Call, node: _NodeFiles) -> dict[str, Any]:
    while (counted := node.content())["rows"] is None:
        time.sleep(_POLL_S)
    return counted


def _write_facts(call: Call, repository: RepositoryFiles) -> None:
    """Keep beside the backups what a new cluster needs: the members, and the configuration without
    secrets."""
    info = call.node.get("/admin/cluster").body
    repository.write_record(CLUSTER, "info", info)
    if call.config is not None:
        config = {part: keys for part, keys in asdict(call.config).items() if part != "security"}
        config["wal"]["archive_command"] = _SECRET.sub(r"\1...", config["wal"]["archive_command"])
        repository.write_record(CLUSTER, "config", {"cluster_id": info["cluster_id"], **config})


def _wait_archived(call: Call, repository: RepositoryFiles, manifest: Manifest) -> bool:
    """Whether the log up to the backup is archived. ArchiveGap if it should be in this repository, and is
    not."""
    if not call.node.get("/admin/status").body["archive"]["on"]:
        return False
    backup = f"the backup {manifest.snapshot_id} is complete"
    try:
        call.node.post("/admin/archive/flush")
    except NeumannError as error:
        error.message = f"{backup}, but the log is not archived: {error.message}"
        raise
    catalog = open_log(repository)
    if catalog.is_empty:
        call.note(f"{repository.location} has no log: between its backups it brings no moment back")
        return True
    own = catalog.segments(manifest.history.timeline)
    end = catalog.scan(own[-1], bodies=False).last.index if own else 0
    if end < manifest.point.index:
        raise ArchiveGap(
            f"{backup}, but the log in {catalog.directory} ends at index {end}",
            remedy="does archive_command write there?",
        )
    return True
