"""Compares a state with a reference that was kept elsewhere: a snapshot's manifest, or the JSON output of a
command that describes a state.

A content digest covers the rows and not the files, so it also compares a state with its restore. A layout
digest covers the files of one snapshot, and compares only that one.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, NamedTuple

from neumann.backup.replay.content import ContentSummary, read_content
from neumann.env.files import read_file
from neumann.env.interfaces import Disk, Files
from neumann.errors import (
    BadInput,
    Corrupt,
    NotFound,
    RefusedByState,
)
from neumann.format import manifest as manifest_format
from neumann.format import restored as restored_format
from neumann.format.counts import row_count
from neumann.format.manifest import Manifest, layout_digest
from neumann.format.names import Paths
from neumann.remedy import admin_command
from neumann.storage.snapshot.publish import list_published, open_published
from neumann.storage.snapshot.verify import Summary, verify_snapshot
from neumann.storage.store.manifests import kept_manifests, load_newest

_TRIES = 10
_STATE_KEYS = ("content", "restored", "snapshot")
"""Keys of JSON output that may contain the description of a state."""
_REMEDY = "the --format json of stats, verify-checksums --content, restore, snapshot or cluster-info"


class Reference(NamedTuple):
    """The content of a reference file. `layout` is the digest of snapshot `id`; `rows` and `content`
    describe the state at `index`. A field that the file lacks is empty or None."""

    where: str
    index: int | None  # type: ignore[assignment]  # shadows tuple.index
    id: str = ""
    layout: bytes = b""
    rows: int | None = None
    content: bytes = b""


class State(NamedTuple):
    """The rows that were read, as of `index`. `indexes` has all indexes of the same rows: a restored state
    has the index that it was restored to, and a later one of its own."""

    id: str
    index: int  # type: ignore[assignment]  # shadows tuple.index
    content: ContentSummary
    indexes: frozenset[int]


def read_reference(disk: Disk, path: str) -> Reference:
    """NotFound if the file is missing, BadInput if it describes no state, Corrupt for a corrupt manifest."""
    try:
        data = read_file(disk, path)
    except FileNotFoundError:
        raise NotFound(f"--against {path} does not exist") from None
    if data.startswith(manifest_format.MAGIC):
        manifest = manifest_format.decode(data, path)
        return Reference(path, manifest.point.index, manifest.snapshot_id, layout_digest(manifest))
    try:
        body = json.loads(data)
    except ValueError:
        body = None
    if isinstance(body, Mapping):
        for fields in (body, *(body[key] for key in _STATE_KEYS if isinstance(body.get(key), Mapping))):
            reference = _reference_in(path, fields)
            if reference is not None:
                return reference
    raise BadInput(
        f"--against {path} does not describe a state", remedy=f"pass a snapshot's manifest, or {_REMEDY}"
    )


def _reference_in(path: str, fields: Mapping[str, Any]) -> Reference | None:
    index, name = fields.get("index"), fields.get("id", "")
    rows = fields.get("rows", fields.get("total_entries"))
    try:
        content = bytes.fromhex(fields.get("content_digest") or "")
        layout = bytes.fromhex(fields.get("digest") or "") if name else b""
    except (ValueError, TypeError):
        return None
    is_complete = isinstance(index, int) and isinstance(name, str) and isinstance(rows, int | None)
    return (
        Reference(path, index, name, layout, rows, content) if is_complete and (content or layout) else None
    )


def state_in(disk: Disk, paths: Paths) -> State:
    """Read all rows of a data directory as of its newest snapshot; NotFound if there is none.

    It works beside a running server, which may delete a table file concurrently. Corrupt if the rows
    differ from those that the restore of this state recorded.
    """
    for _ in range(_TRIES):
        manifest = load_newest(disk, paths.store)
        if manifest is None:
            raise NotFound(f"{paths.store} holds no state")
        try:
            content = read_content(disk, paths.store, manifest)
        except FileNotFoundError:
            continue
        return _check_restored(disk, paths, manifest, content)
    raise RefusedByState(f"{paths.store} changes faster than it can be read", remedy="try again")


def _check_restored(disk: Disk, paths: Paths, manifest: Manifest, content: ContentSummary) -> State:
    state = State(manifest.snapshot_id, manifest.point.index, content, frozenset({manifest.point.index}))
    try:
        noted = restored_format.decode(read_file(disk, paths.restored), paths.restored)
    except (FileNotFoundError, Corrupt):
        return state  # the check of all files reports corruption of this one
    if (noted.timeline, noted.base_index) != (manifest.history.timeline, manifest.point.index):
        return state
    if (noted.rows, noted.digest) != content:
        raise Corrupt(
            f"{paths.store}: holds {row_count(content.rows)} "
            f"with content digest {content.digest.hex()}, and "
            f"{paths.restored} records {noted.rows} and {noted.digest.hex()}",
            remedy=f"run: {admin_command('restore', '--again')}",
        )
    return state._replace(indexes=state.indexes | {noted.reached_index})


class SnapshotReport(NamedTuple):
    """An intact snapshot. `state` describes its rows, if they were read."""

    summary: Summary
    state: State | None


def check_snapshot(
    files: Files, path: str, content: bool = False, reference: Reference | None = None
) -> SnapshotReport:
    """Read every byte of a published snapshot, and with `content` all rows. Corrupt if it is not intact;
    with a reference, also the errors of check_content and check_layout."""
    summary, state = verify_snapshot(files, path), None
    if content or (reference is not None and reference.content):
        rows = read_content(files, path, open_published(files, path))
        state = State(summary.id, summary.index, rows, frozenset({summary.index}))
    if reference is not None and state is not None and reference.content:
        check_content(reference, state, path)
    elif reference is not None:
        check_layout(reference, {summary.id: summary.layout_digest}, path)
    return SnapshotReport(summary, state)


def check_directory(disk: Disk, root: str, state: State | None, reference: Reference) -> None:
    """Compare a data directory with a reference. `state` is needed if the reference has a content digest."""
    if reference.content:
        assert state is not None
        check_content(reference, state, root)
        return
    paths = Paths(root)
    published = [snapshot.manifest for snapshot in list_published(disk, paths.snapshots) if snapshot.manifest]
    manifests = [*published, *kept_manifests(disk, paths.store)]
    check_layout(reference, {manifest.snapshot_id: layout_digest(manifest) for manifest in manifests}, root)


def check_layout(reference: Reference, layouts: Mapping[str, bytes], where: str) -> None:
    """Corrupt if the snapshot that the file names differs here, NotFound if it is not here.

    `layouts` has the layout digest of each snapshot that is here.
    """
    if reference.id not in layouts:
        here = ", ".join(layouts) or "none"
        raise NotFound(
            f"{where} does not hold snapshot {reference.id}, which {reference.where} names; it holds {here}"
        )
    layout = layouts[reference.id]
    if layout != reference.layout:
        raise Corrupt(
            f"{where}: snapshot {reference.id} has layout digest {layout.hex()}, and {reference.where} "
            f"records {reference.layout.hex()}",
            remedy="one of them was modified or is from another cluster: run neumann-admin inspect on both",
        )


def check_content(reference: Reference, state: State, where: str) -> None:
    """Corrupt if the rows differ at the same index. RefusedByState if both the rows and the indexes differ:
    the comparison is meaningless."""
    if state.content.digest == reference.content:
        return
    here = f"{row_count(state.content.rows)} with content digest {state.content.digest.hex()}"
    rows = "rows" if reference.rows is None else row_count(reference.rows)
    there = f"{reference.where} records {rows} with {reference.content.hex()}"
    if reference.index not in state.indexes:
        raise RefusedByState(
            f"{where}: holds {here} as of index {state.index}, and {there} as of {reference.index}: "
            "these are different points in time",
            remedy="compare at one index: "
            + admin_command("restore", "--until-index", reference.index, "--to", "DIR"),
        )
    raise Corrupt(
        f"{where}: holds {here} at index {reference.index}, and {there}",
        remedy="find the rows with neumann-admin query on both sides; do not trust either yet",
    )
