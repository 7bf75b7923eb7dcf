"""Writes the notes of a restore's plan, which tell the operator what the restore omits, and why.

The notes describe a *recovery path*: a snapshot, and the log from there to the *cut*, the last entry that is
restored. plan.py collects them, and the commands print them.

docs/internals/recovery.md explains the terms.
"""

import contextlib
from collections.abc import Iterable
from itertools import pairwise

from neumann.backup.archive import timelines
from neumann.backup.archive.catalog import Catalog, describe_lost_log
from neumann.backup.archive.running import Running
from neumann.backup.archive.targets import TargetKind
from neumann.backup.archive.writes import EntrySpan, Writes, writes_in
from neumann.backup.restorable.path import RecoveryPath
from neumann.errors import (
    NotFound,
    WrongHistory,
)
from neumann.format.ids import Timeline
from neumann.format.times import time_text

WARNING = "warning: "
"""Begins a note that even a quiet command prints."""


def notes_on_path(catalog: Catalog, path: RecoveryPath, running: Running) -> list[str]:
    """Return the notes on a recovery path. Pass NOT_RUNNING if the operator has named the timeline."""
    notes = [f"not used: {error.message}" for error in path.rejected]
    notes += catalog.unused_tail + _notes_on_tail(catalog, path) + _notes_on_restores(catalog, path)
    if path.note:
        notes.append(path.note)
    if running.is_serving:
        notes += _notes_on_running(catalog, path)
    notes += [WARNING + text for text in running.warnings(catalog, path.cut.history, path.target)]
    return notes + [str(problem.error) for problem in catalog.problems]


def notes_on_missing_log(directory: str, path: RecoveryPath, has_snapshots: bool) -> list[str]:
    """Check a restore from a source that has no log, and return a note if a log was expected.

    A log is expected if the cluster archived it, or if the source has no snapshots either. `latest` means the
    end of that log, so this raises NotFound, unless a node's own log supplies entries.
    """
    manifest = path.snapshot.manifest
    is_empty_state = not path.snapshot.directory
    if path.target.kind is not TargetKind.LATEST:
        return []
    if has_snapshots and not (manifest.archiving.on or is_empty_state):
        return []

    problem = describe_lost_log(directory, manifest.snapshot_id if manifest.archiving.on else "")
    if path.parts:
        return [f"{problem}: what is in no node's own log is not restored"]

    alternative = "" if is_empty_state else f" --until-index {path.cut.index} takes the snapshot alone"
    raise NotFound(
        problem,
        remedy=f"is it mounted, and was it copied?{alternative}",
        detail={"snapshot_index": path.cut.index},
    )


def _notes_on_tail(catalog: Catalog, path: RecoveryPath) -> list[str]:
    """Point out entries from a node's own log, which may not be committed.

    Only committed entries are archived (R6 in docs/internals/architecture.md).
    """
    tail = [part for part in path.parts if catalog.reader.is_tail(part.segment)]
    if not tail:
        return []
    first = tail[0].after_index + 1
    last = tail[-1].through_index
    return [f"entries {first}..{last} are from {catalog.tail}: they may never have been committed"]


def _notes_on_restores(catalog: Catalog, path: RecoveryPath) -> list[str]:
    """Describe the writes that earlier restores have undone."""
    cut, timeline = path.cut, path.cut.history.timeline
    notes = []
    if path.target.kind is TargetKind.LATEST and path.origin[0] != timeline:
        notes.append(f"nothing was written on timeline {timeline}")

    # These writes stay undone: an ancestor made them after the point at which its child branched off.
    for parent, child in pairwise(cut.history.records):
        if (
            writes_in(catalog, EntrySpan(parent.timeline, child.fork_index), counts_expiry=True)
            is Writes.SOME
        ):
            notes.append(
                f"what was written on timeline {parent.timeline} after index {child.fork_index} was left by "
                f"the restore of {time_text(child.time_ns, 3)}: --timeline {parent.timeline} has it"
            )

    # These writes come back: the cut is after the point at which a later timeline branched off.
    for history in catalog.histories.values():
        child = history.records[-1]
        is_before = child.parent == timeline and cut.time_ns <= child.time_ns
        undone = EntrySpan(timeline, child.fork_index, cut.index)
        if is_before and writes_in(catalog, undone, counts_expiry=True) is Writes.SOME:
            notes.append(
                f"this is the state that the restore of {time_text(child.time_ns, 3)} left: it had undone "
                f"what was written after index {child.fork_index}"
            )
    return notes


def timeline_to_name(catalog: Catalog, path: RecoveryPath) -> Timeline | None:
    """Return the path's timeline if the target will mean another one, or none, once the cluster stops."""
    timeline = path.stretches[-1].timeline
    with contextlib.suppress(WrongHistory):
        if timelines.meanings(catalog, path.target) == [timeline]:
            return None
    return timeline


def _notes_on_running(catalog: Catalog, path: RecoveryPath) -> list[str]:
    """Advise --timeline if the target depends on the cluster still running."""
    timeline = timeline_to_name(catalog, path)
    if timeline is None:
        return []
    return [
        f"the running cluster is on timeline {timeline}; when it is stopped for the restore, add --timeline "
        f"{timeline}"
    ]


def warnings_in(notes: Iterable[str]) -> list[str]:
    """Return the notes that even a quiet command prints."""
    return [note for note in notes if note.startswith(WARNING)]
