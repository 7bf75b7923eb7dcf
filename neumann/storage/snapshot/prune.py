"""Chooses the published snapshots that are no longer needed, and removes them.

These are kept: every snapshot younger than `keep_age_min_s`; one that was requested, for a day; the newest
`keep_newest`; and the newest of each hour for `keep_hourly_days`. The newest complete one is always kept,
whatever the settings say. Ages are counted on a clock that never jumps.

When disk space is short, the hourly rule gives up its snapshots early (`expendable`). The other rules hold.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from neumann.env.interfaces import Disk
from neumann.format import names
from neumann.format.names import Paths
from neumann.storage.snapshot.publish import Published, list_published

_SECOND_NS = 1_000_000_000
_HOUR_NS = 3600 * _SECOND_NS
_DAY_NS = 24 * _HOUR_NS


class Policy(NamedTuple):
    """The keys of [snapshot] that matter here."""

    keep_newest: int = 3
    keep_hourly_days: int = 7
    keep_age_min_s: float = 900.0


class Ages:
    """How old snapshots are. All times but log times are of Clock.elapsed_ns.

    For a snapshot from before this start, log time shows how old it was then; `newest_ns` is the newest
    one's. The time in which the node was down does not count: it can't be distinguished from a clock that was
    set."""

    def __init__(self, newest_ns: int, now_ns: int) -> None:
        self._newest_ns = newest_ns
        self._began_ns = now_ns
        self._seen: dict[str, int] = {}

    def of(self, published: Sequence[Published], now_ns: int) -> dict[str, int]:
        """The age of each snapshot by its id, in ns."""
        ids = {one.id for one in published}
        self._seen = {known: seen_ns for known, seen_ns in self._seen.items() if known in ids}
        return {
            one.id: now_ns - self._began_ns + self._newest_ns - one.time_ns
            if one.time_ns <= self._newest_ns
            else now_ns - self._seen.setdefault(one.id, now_ns)
            for one in published
        }


def choose(
    published: Sequence[Published], policy: Policy, ages: Mapping[str, int], asked: Collection[str]
) -> list[str]:
    """Ids to remove, oldest first. PURE. `asked`: more ids of snapshots that were requested."""
    newest_first = sorted(published, key=lambda p: (p.index, p.term), reverse=True)
    complete = [p for p in newest_first if p.complete]
    if not complete:
        return []
    kept = {p.id for p in complete[: max(1, policy.keep_newest)]}
    hours: set[int] = set()
    for snapshot in newest_first:
        age_ns = ages[snapshot.id]
        if age_ns < policy.keep_age_min_s * _SECOND_NS:
            kept.add(snapshot.id)
        if age_ns < _DAY_NS and (snapshot.asked or snapshot.id in asked):
            kept.add(snapshot.id)
        hour = snapshot.time_ns // _HOUR_NS
        if snapshot.complete and hour not in hours:
            hours.add(hour)
            if age_ns < policy.keep_hourly_days * _DAY_NS:
                kept.add(snapshot.id)
    return [p.id for p in reversed(newest_first) if p.id not in kept]


def prune(
    disk: Disk,
    paths: Paths,
    policy: Policy,
    ages: Ages,
    now_ns: int,
    asked: Collection[str] = frozenset(),
    in_use: Collection[str] = (),
) -> list[str]:
    """Remove what the policy does not keep, unless it is in use; return the ids."""
    own = _own(disk, paths)
    gone = [chosen for chosen in choose(own, policy, ages.of(own, now_ns), asked) if chosen not in in_use]
    for snapshot_id in gone:
        remove(disk, paths, snapshot_id)
    return gone


def expendable(
    disk: Disk, paths: Paths, policy: Policy, ages: Ages, now_ns: int, in_use: Collection[str]
) -> list[tuple[str, int]]:
    """The snapshots that only the hourly rule keeps, oldest first, up to the last one that frees any space.

    Each id comes with the bytes that its removal frees, once those before it are gone. A table file is freed
    with its last hard link, so one that the store, a kept snapshot or a local backup shares frees nothing.
    """
    own = _own(disk, paths)
    removed_links: Counter[int] = Counter()
    candidates = []
    for snapshot_id in choose(own, policy._replace(keep_hourly_days=0), ages.of(own, now_ns), ()):
        if snapshot_id in in_use:
            continue
        directory, frees_bytes = f"{paths.snapshots}/{snapshot_id}", 0
        for name in filter(names.parse_table, disk.list(directory)):
            stat = disk.stat(f"{directory}/{name}")
            removed_links[stat.inode] += 1
            if removed_links[stat.inode] == stat.links:
                frees_bytes += stat.size_bytes
        candidates.append((snapshot_id, frees_bytes))
    while candidates and not candidates[-1][1]:
        candidates.pop()
    return candidates


def _own(disk: Disk, paths: Paths) -> list[Published]:
    """The snapshots that may be pruned. A flat copy, which a person made, stays."""
    listed = list_published(disk, paths.snapshots, with_sessions=False)
    return [p for p in listed if p.path == f"{paths.snapshots}/{p.id}"]


def remove(disk: Disk, paths: Paths, snapshot_id: str) -> None:
    """Rename it first, so that a half-removed snapshot is never listed."""
    path = f"{paths.snapshots}/{snapshot_id}"
    going = path + names.TEMPORARY
    disk.remove_tree(going)
    disk.rename(path, going)
    disk.sync_dir(paths.snapshots)
    disk.remove_tree(going)
