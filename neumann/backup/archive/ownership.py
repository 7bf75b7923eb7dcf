"""Decides whose log a location holds, and whether it is mounted, before anything is written there.

History files identify an archive: another cluster's archive has different ones, and a directory that is not
mounted has none. A cluster's first timeline starts its archive automatically in an empty location. For a
later timeline an operator does it. One mistake goes undetected: a directory that was not mounted when the
cluster was created. Until a repository has a history file, its claim names the owner (claim.py).
"""

from __future__ import annotations

import contextlib
import posixpath
from collections.abc import Collection, Iterator

from neumann.backends.base import Backend
from neumann.backup.archive import backups_only
from neumann.error_flags import MISSING_HISTORY
from neumann.errors import Corrupt, NeumannError, RefusedByState, WrongHistory
from neumann.format import history as history_format
from neumann.format import names
from neumann.format.history import History
from neumann.format.ids import Timeline
from neumann.format.segment import SEGMENT_HEADER_BYTES, decode_header
from neumann.remedy import admin_command


def read_owners(
    backend: Backend, folder: str = "", limit: int | None = None, skip: type[NeumannError] = Corrupt
) -> Iterator[bytes]:
    """The cluster id in each history file among the first `limit` names, read on demand. Without one, that in
    each segment and part. Files that are corrupt, or that raise `skip`, do not count."""
    # Hidden files sort before the digits, and macOS adds one for each file. They must not use up the limit.
    listed = backend.list(folder, after="0" if limit else "", limit=limit)
    keys = {name: posixpath.join(folder, name) for name in listed}
    has_history = False
    for name, key in keys.items():
        with contextlib.suppress(Corrupt, skip):
            holds_history = names.parse_history(name) or name == backups_only.MARKER
            if holds_history and (stored := backend.read(key)) is not None:
                yield history_format.decode(stored.data, backend.path(key)).cluster_id
                has_history = True
    for name, key in keys.items():
        if not has_history and (names.parse_segment(name) or names.parse_part(name)):
            with contextlib.suppress(Corrupt, skip, FileNotFoundError):
                head = backend.read_range(key, 0, SEGMENT_HEADER_BYTES)
                yield decode_header(head, backend.path(key)).cluster_id


def require_own(
    location: str,
    owners: Collection[bytes],
    cluster_id: bytes,
    remedy: str = "give each cluster its own repository",
    *,
    is_archiving: bool = True,
) -> None:
    """Raise WrongHistory if another cluster is among the `owners` of a location.

    Only a cluster that `is_archiving` there may have been created by mistake in place of the owner. To a
    command that merely names the location, the advice to replace the running cluster would be harmful.
    """
    for owner in sorted(set(owners) - {cluster_id}):
        if is_archiving:
            remedy += (
                "; or, to bring that cluster back and set this one's rows aside, stop all nodes, run "
                "neumann-admin rejoin on each, and "
                f"{admin_command('restore', '--until', 'latest')} on one"
            )
        raise WrongHistory(
            f"{location} has files of another cluster, {owner.hex()}, and this is {cluster_id.hex()}",
            remedy=remedy,
            detail={"owner": owner.hex()},
        )


def may_add(history: History, owners: Collection[bytes]) -> bool:
    """Whether a new timeline may write its history file without an operator, after `require_own`."""
    return bool(owners) or len(history.records) == 1


def may_be_unmounted(repository: Backend) -> bool:
    """Whether this is a directory without any log, as a mount point without its volume is."""
    return repository.capabilities.directories and not repository.list(names.WAL, limit=1)


def not_mounted(location: str, timeline: Timeline, command: str = "") -> RefusedByState:
    """The error for a location that lacks a timeline's history file. `command` starts an archive there; the
    default is that for a repository."""
    name = names.history_name(timeline)
    command = command or admin_command("backup", "--init", "--repo", location)
    return RefusedByState(
        f"{location} lacks {name}, the history file of this cluster's timeline",
        remedy=f"is it mounted? To start an archive there: {command}",
        detail={MISSING_HISTORY: name},
    )
