"""Chooses by their names the backups that a restore probably needs, so that it reads few manifests.

The choice is only a guess. If a skipped backup could have changed the result, `plan.py` reads them all.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from itertools import pairwise

from neumann.backup.archive.catalog import Catalog
from neumann.backup.archive.log_keys import NO_END
from neumann.backup.archive.targets import Target, TargetKind
from neumann.backup.restorable.path import RecoveryPath
from neumann.format import names
from neumann.format.history import History

CANDIDATES = 3
"""The nearest backup may be incomplete or corrupt."""


def unlikely_backups(catalog: Catalog, listed: Sequence[str], target: Target, count: int) -> dict[str, int]:
    """The index of each listed backup that can probably be skipped, by name. The `count` newest backups
    are never skipped, nor are as many before the target.

    Only backups of the newest lineage are skipped. Any other may be the only trace of its timeline.
    """
    if target.kind is TargetKind.NAME or not catalog.histories or len(catalog.cluster_ids()) > 1:
        return {}
    history = catalog.histories[max(catalog.histories)]
    bases = [record.base_index for record in history.records]
    forks = [*(record.fork_index for record in history.records[1:]), NO_END]
    indexes = {}
    for name in listed:
        if (point := names.parse_snapshot(name)) is not None:
            number = bisect_right(bases, point[0]) - 1
            if number >= 0 and point[0] <= forks[number]:
                indexes[name] = point[0]
    if len(indexes) <= count:
        return {}
    newest_first = sorted(indexes, key=indexes.__getitem__, reverse=True)
    last_index = _last_index(catalog, history, target)
    before_target = [name for name in newest_first if indexes[name] <= last_index]
    likely = {*newest_first[:count], *before_target[:count]}
    return {name: index for name, index in indexes.items() if name not in likely}


def has_nearer_base(skipped: Mapping[str, int], path: RecoveryPath) -> bool:
    """Whether a skipped backup may be closer to the target than the one that the path starts from."""
    last_index = NO_END if path.target.kind is TargetKind.LATEST else path.cut.index
    return any(path.snapshot.manifest.point.index <= index <= last_index for index in skipped.values())


def _last_index(catalog: Catalog, history: History, target: Target) -> int:
    """An upper bound for the index of the target on this lineage."""
    if target.kind is TargetKind.LATEST:
        return NO_END
    if target.kind is TargetKind.INDEX:
        return target.index
    for parent, child in pairwise(history.records):
        if child.time_ns > target.time_ns:
            return min(child.fork_index, catalog.index_after(parent.timeline, target.time_ns))
    return catalog.index_after(history.timeline, target.time_ns)
