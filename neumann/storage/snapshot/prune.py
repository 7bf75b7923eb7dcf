"""Chooses the published snapshots that are no longer needed, and removes them.

These are kept: every snapshot younger than `keep_age_min_s`; one that was requested, for a day; the newest
`keep_newest`; and the newest of each day for `keep_hourly_days`. The newest of each hour is kept as long, if
it fits into a budget. The newest complete one is always kept, whatever the settings say. Ages are counted on
a clock that never jumps. What a request for a snapshot leaves stays for up to an hour, for the copy that
follows it.

`spare` lists the snapshots that may go early when disk space is short.
"""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from neumann.env.interfaces import Disk, FileStat
from neumann.format import names
from neumann.format.names import Paths
from neumann.storage.snapshot.publish import Published, list_published

_SECOND_NS = 1_000_000_000
_HOUR_NS = 3600 * _SECOND_NS
_DAY_NS = 24 * _HOUR_NS
HOURLY_BUDGET_BYTES_MIN = 32 * 1024 * 1024
COPY_NS_MAX = _HOUR_NS
"""How long the copy that follows a request may take."""


class Policy(NamedTuple):
    """The keys of [snapshot] that matter here, and the last index that archive_command has passed."""

    keep_newest: int = 3
    keep_hourly_days: int = 7
    keep_age_min_s: float = 900.0
    keep_hourly_ratio_max: float = 2.0
    archived_index: int = 0


class TableSizes(NamedTuple):
    """The size on disk of each table file, by file name: in the store, and in each snapshot, by its id."""

    store: Mapping[str, int]
    snapshots: Mapping[str, Mapping[str, int]]


class SpareSnapshot(NamedTuple):
    """A snapshot that may go early. `is_recent`: `keep_newest` or `keep_age_min_s` would keep it."""

    id: str
    frees_bytes: int
    is_recent: bool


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
    published: Sequence[Published], policy: Policy, ages: Mapping[str, int], sizes: TableSizes
) -> list[str]:
    """Return the ids of the snapshots to remove, oldest first. No I/O."""
    newest_first = _newest_first(published)
    hourly = [
        snapshot
        for snapshot in _newest_of_each(_HOUR_NS, newest_first)
        if ages[snapshot.id] < policy.keep_hourly_days * _DAY_NS
    ]
    kept = _essential(newest_first, ages) | _recent(newest_first, policy, ages)
    kept |= _within_budget(hourly, policy, sizes)
    return [snapshot.id for snapshot in reversed(newest_first) if snapshot.id not in kept]


def _newest_first(published: Sequence[Published]) -> list[Published]:
    return sorted(published, key=lambda snapshot: (snapshot.index, snapshot.term), reverse=True)


def _essential(newest_first: Sequence[Published], ages: Mapping[str, int]) -> set[str]:
    """The snapshots that stay with any settings, and on a full disk. If none is complete, all of them do."""
    newest = next((snapshot for snapshot in newest_first if snapshot.complete), None)
    if newest is None:
        return {snapshot.id for snapshot in newest_first}
    requested = (snapshot.id for snapshot in newest_first if snapshot.asked and ages[snapshot.id] < _DAY_NS)
    return {newest.id, *requested}


def _recent(newest_first: Sequence[Published], policy: Policy, ages: Mapping[str, int]) -> set[str]:
    """The snapshots of `keep_newest` and `keep_age_min_s`."""
    complete = [snapshot.id for snapshot in newest_first if snapshot.complete]
    age_min_ns = policy.keep_age_min_s * _SECOND_NS
    young = (snapshot.id for snapshot in newest_first if ages[snapshot.id] < age_min_ns)
    return {*complete[: policy.keep_newest], *young}


def _newest_of_each(period_ns: int, newest_first: Sequence[Published]) -> list[Published]:
    """The newest complete snapshot of each hour or day in UTC, newest first."""
    by_period: dict[int, Published] = {}
    for snapshot in newest_first:
        if snapshot.complete:
            by_period.setdefault(snapshot.time_ns // period_ns, snapshot)
    return list(by_period.values())


def _within_budget(hourly: Sequence[Published], policy: Policy, sizes: TableSizes) -> set[str]:
    """The daily snapshots, and each other one that still fits into the budget, newest first.

    A file counts once, and only if neither the store nor a daily snapshot has it. But once the archive has
    passed its index, a snapshot counts with its whole size, which is its cost in a copy without hard links.
    """
    ratio_max = policy.keep_hourly_ratio_max
    if not ratio_max:
        return {snapshot.id for snapshot in hourly}
    kept = {daily.id for daily in _newest_of_each(_DAY_NS, hourly)}
    kept_files = set(sizes.store).union(*(sizes.snapshots[daily] for daily in kept))
    left_bytes = max(HOURLY_BUDGET_BYTES_MIN, ratio_max * sum(sizes.store.values()))
    for snapshot in hourly:
        files = sizes.snapshots[snapshot.id]
        is_archived = snapshot.index <= policy.archived_index
        added_bytes = sum(size for name, size in files.items() if is_archived or name not in kept_files)
        if snapshot.id not in kept and added_bytes <= left_bytes:
            kept.add(snapshot.id)
            kept_files.update(files)
            left_bytes -= added_bytes
    return kept


def left_by_request(
    published: Sequence[Published], policy: Policy, ages: Mapping[str, int], new_id: str
) -> set[str]:
    """The snapshots that an rsync after the last request may still be reading when `new_id` is published.

    A request itself prunes as usual, or frequent requests would keep everything. One during a pause prunes
    nothing, so it counts only if there was time to prune since the previous one of its kind.
    """
    new = next((snapshot for snapshot in published if snapshot.id == new_id), None)
    if new is None or new.asked or not policy.keep_age_min_s:
        return set()
    requests = [one for one in _newest_first(published) if one.asked and one.index < new.index]
    if not requests:
        return set()
    request, *earlier = requests
    # Log time also counts the time in which the node was down.
    if max(ages[request.id], new.time_ns - request.time_ns) >= COPY_NS_MAX:
        return set()
    shortly_before = (one for one in earlier if request.time_ns - one.time_ns < 2 * COPY_NS_MAX)
    if _is_paused(request) and any(map(_is_paused, shortly_before)):
        return set()
    return {snapshot.id for snapshot in published if snapshot.index <= request.index}


def _is_paused(snapshot: Published) -> bool:
    return snapshot.manifest is not None and snapshot.manifest.pause is not None


def prune(
    disk: Disk,
    paths: Paths,
    policy: Policy,
    ages: Ages,
    now_ns: int,
    store_sizes: Mapping[str, int],
    in_use: Collection[str] = (),
    new_id: str = "",
) -> list[str]:
    """Remove what the policy does not keep, unless it is in use; return the ids. `new_id` is the snapshot
    that was just published."""
    own = _own(disk, paths)
    snapshot_sizes = {
        snapshot.id: {name: stat.size_bytes for name, stat in _table_files(disk, snapshot).items()}
        for snapshot in own
    }
    ages_ns = ages.of(own, now_ns)
    held = {*in_use, *left_by_request(own, policy, ages_ns, new_id)}
    chosen = choose(own, policy, ages_ns, TableSizes(store_sizes, snapshot_sizes))
    gone = [snapshot_id for snapshot_id in chosen if snapshot_id not in held]
    for snapshot_id in gone:
        remove(disk, paths, snapshot_id)
    return gone


def spare(
    disk: Disk, paths: Paths, policy: Policy, ages: Ages, now_ns: int, in_use: Collection[str]
) -> list[SpareSnapshot]:
    """The snapshots that may go early: the hourly and daily ones, then the recent ones, each oldest first.

    Each comes with the bytes that its removal frees, once those before it are gone. A table file is freed
    with its last hard link, so one that the store, a kept snapshot or a local backup shares frees nothing.
    """
    newest_first = _newest_first(_own(disk, paths))
    ages_ns = ages.of(newest_first, now_ns)
    kept = {*_essential(newest_first, ages_ns), *in_use}
    recent = _recent(newest_first, policy, ages_ns)
    removed_links: Counter[int] = Counter()
    candidates = []
    for snapshot in sorted(newest_first, key=lambda snapshot: (snapshot.id in recent, snapshot.index)):
        if snapshot.id in kept:
            continue
        frees_bytes = 0
        for stat in _table_files(disk, snapshot).values():
            removed_links[stat.inode] += 1
            if removed_links[stat.inode] == stat.links:
                frees_bytes += stat.size_bytes
        candidates.append(SpareSnapshot(snapshot.id, frees_bytes, snapshot.id in recent))
    return candidates


def _table_files(disk: Disk, snapshot: Published) -> dict[str, FileStat]:
    """Users may delete a snapshot or its files at any time, or put a plain file in its place."""
    files = {}
    with suppress(FileNotFoundError, NotADirectoryError):
        for name in filter(names.parse_table, disk.list(snapshot.path)):
            with suppress(FileNotFoundError):
                files[name] = disk.stat(f"{snapshot.path}/{name}")
    return files


def _own(disk: Disk, paths: Paths) -> list[Published]:
    """The snapshots that may be pruned. A flat copy, which a person made, stays."""
    listed = list_published(disk, paths.snapshots, with_sessions=False)
    return [p for p in listed if p.path == f"{paths.snapshots}/{p.id}"]


def remove(disk: Disk, paths: Paths, snapshot_id: str) -> None:
    """Rename it first, so that a half-removed snapshot is never listed.

    A directory in a container image's layer cannot be renamed, and is removed in place. A crash then leaves
    an incomplete snapshot, which is never used, and is pruned again."""
    path = f"{paths.snapshots}/{snapshot_id}"
    going = path + names.TEMPORARY
    disk.remove_tree(going)
    try:
        disk.rename(path, going)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        going = path
    disk.sync_dir(paths.snapshots)
    disk.remove_tree(going)
