"""Keeps the retired timelines of a copy in step with those of its source, for `copy.py`.

A `.retired` marker file in wal/ makes a restore of `latest` skip its timeline. Normally an operator creates
it, with `timeline-retire`. A backups-only copy also gets one for a fenced timeline, because it lacks the log
that shows the fence. A copy may remove such a file again, but never that of an operator.
"""

from collections.abc import Iterator
from functools import partial

from neumann.backup.copy_log import Transfers
from neumann.backup.copy_selection import CopySelection, Site
from neumann.backup.files.repository import RepositoryFiles
from neumann.backup.files.retire import shared_writes
from neumann.errors import WrongHistory
from neumann.format import names
from neumann.format.ids import Timeline
from neumann.remedy import admin_command, repository_options

_FENCED = b"fenced at the source of this copy\n"
"""The content of a `.retired` marker file that no operator asked for: see `copy_selection.select_backups`."""


def marker_transfers(source_site: Site, target_site: Site, selection: CopySelection) -> Transfers:
    """Plan the transfers of the `.retired` marker files.

    There are none if an operator has reversed, only at the source, which of two conflicting timelines is
    retired. The target would have both retired, and lose the writes that they share. `reconcile_markers`
    reports that.
    """
    by_operator = {
        timeline
        for timeline, is_fenced in _markers_only_at_target(source_site, target_site, selection)
        if not is_fenced
    }
    earlier = by_operator | (target_site.catalog.retired & selection.retired)
    if shared_writes(source_site.catalog, earlier, selection.retired):
        return {}
    markers = map(names.retired_name, sorted(selection.retired))
    return {
        name: partial(_copy_marker, source_site.repository, target_site.repository, name) for name in markers
    }


def _markers_only_at_target(
    source_site: Site, target_site: Site, selection: CopySelection
) -> Iterator[tuple[Timeline, bool]]:
    """Yield each timeline that only the target has retired, and whether a copy retired it as fenced."""
    retired = target_site.catalog.retired & source_site.catalog.histories.keys()
    for timeline in sorted(retired - source_site.catalog.retired - selection.retired):
        yield timeline, target_site.repository.read(f"{names.WAL}/{names.retired_name(timeline)}") == _FENCED


def reconcile_markers(source_site: Site, target_site: Site, selection: CopySelection) -> list[WrongHistory]:
    """Remove outdated marker files, and return an error for each that an operator set only at the target.

    The marker file of a fenced timeline outlives the log that showed the fence, until a restore continues
    from that timeline.
    """
    errors = []
    for timeline, is_fenced in _markers_only_at_target(source_site, target_site, selection):
        if not is_fenced:
            errors.append(_retired_at_target_error(source_site.repository, target_site.repository, timeline))
        elif timeline in selection.current:
            target_site.repository.remove(f"{names.WAL}/{names.retired_name(timeline)}")
    return errors


def _retired_at_target_error(
    source: RepositoryFiles, target: RepositoryFiles, timeline: Timeline
) -> WrongHistory:
    """Build the error for a timeline that is retired only at the target.

    `latest` skips that timeline at the target, and its files expire. Only an operator knows which of the two
    repositories is right.
    """
    options = repository_options(target.location, target.key_file)
    undo = admin_command("timeline-retire", *options, "--undo", timeline)
    return WrongHistory(
        f"timeline {timeline} is retired in {target.location}, but not in {source.location}",
        remedy=f"to keep its writes, run: {undo}; then copy again; or, to discard them, retire it in both",
    )


def _copy_marker(source: RepositoryFiles, target: RepositoryFiles, name: str) -> int | None:
    path = f"{names.WAL}/{name}"
    if target.read(path) is not None:
        return None
    data = source.read(path) or _FENCED
    target.write(path, data)
    return len(data)
