"""The retention policy: decides what a repository keeps, from an inventory of its contents. PURE.

With the defaults of [backup]:

- Every point in time of the last 30 days can be restored (`full_days`), including what a restore has undone.
- On each timeline, every backup is kept for 7 days (`snapshot_days`), one a day for 30 days, and one a week
  for a year (`weekly_days`).
- Pinned backups are kept, and so are the newest `least` verified backups of the cluster's own history.

The log for a point in time is kept from the newest verified backup before it. Older backups need no log,
because each is self-contained.

Ages count from the newest verified backup of the cluster's own history, not from a clock, so nothing expires
once backups stop. The time between two backups counts for at most `Keep.gap_ns`: a longer gap may come from a
wrong clock, which must not delete recent backups.

Nothing is deleted (`RetentionPlan.held`) while that history has no verified backup, or while another timeline
may be alive: it has neither ended nor been retired, and has frames newer than the start of this one. It
counts as dead once its newest frame is old enough to expire.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from neumann.config.keys import BackupConfig
from neumann.format.ids import Timeline
from neumann.format.times import NS_PER_S, time_text
from neumann.remedy import admin_command

DAY_NS = 86_400 * NS_PER_S
GAP_MAX_NS = 8 * DAY_NS
"""A week between two backups counts in full, even if the second one is late."""

_MONDAY_NS = 4 * DAY_NS
"""The first Monday after the beginning of 1970."""


class Keep(NamedTuple):
    """The retention limits. See the module, and [backup] in config/keys.py."""

    snapshot_days: int = 7
    full_days: int = 30
    weekly_days: int = 365
    least: int = 1
    gap_ns: int = GAP_MAX_NS

    @classmethod
    def of(cls, config: BackupConfig, days: int | None = None, least: int | None = None) -> Keep:
        """The limits in [backup]. `days` overrides `keep_full_days`, and `least` overrides `keep_min`."""
        full_days = config.keep_full_days if days is None else days
        return cls(
            min(config.keep_snapshot_days, full_days),
            full_days,
            config.keep_weekly_days,
            config.keep_min if least is None else least,
            max(GAP_MAX_NS, round(config.backup_every * NS_PER_S) + DAY_NS),
        )


class TimelineItem(NamedTuple):
    """A timeline. Its own log begins after `base_index`. It has the parent's entries up to `fork_index`.

    `ended`: it was fenced or retired. `made_ns` is when the restore created it, `last_time_ns` the time of
    its newest frame; 0 for none.
    """

    timeline: Timeline
    parent: Timeline | None
    fork_index: int
    base_index: int
    made_ns: int
    ended: bool
    last_time_ns: int


class BackupItem(NamedTuple):
    """A backup. `name` is its directory in the repository.

    `time_ns` is when the cluster was in this state: for the first backup after a restore, the time of the
    restore. 0 if it is unknown; then the backup stays. `complete`: nothing is missing. `verified`: every byte
    was read, and was good. `pinned_until_ns`: 0 for no pin. `failed`: its last check failed.
    """

    name: str
    timeline: Timeline
    index: int  # type: ignore[assignment]  # shadows tuple.index
    time_ns: int
    complete: bool
    verified: bool
    pinned_until_ns: int = 0
    failed: bool = False


class SegmentItem(NamedTuple):
    """A file of the log, with the entries first_index .. last_index."""

    name: str
    timeline: Timeline
    first_index: int
    last_index: int


class Contents(NamedTuple):
    """A repository of one cluster. `own` is the cluster's timeline. `suspended` is a reason to delete
    nothing, or ""."""

    timelines: Mapping[Timeline, TimelineItem]
    own: Timeline
    backups: Sequence[BackupItem]
    segments: Sequence[SegmentItem]
    suspended: str = ""


class RetentionPlan(NamedTuple):
    """Why each backup and each segment stays, by name. `going` has the others, in the order to delete them.

    Every point in time from `since_ns` on can be restored, as far as the repository had it. `held` is why
    nothing is deleted.
    """

    stays: dict[str, str]
    going: tuple[str, ...]
    since_ns: int
    held: str = ""


def plan(contents: Contents, keep: Keep) -> RetentionPlan:
    newest_first = sorted(contents.backups, key=_age, reverse=True)
    verified = own_verified(contents)
    if not verified:
        why = f"no backup of timeline {contents.own} is verified: neumann-admin backup-verify"
        return _keep_all(contents, 0, why)
    newest_ns = verified[0].time_ns
    times = [backup.time_ns for backup in newest_first if backup.complete and backup.time_ns <= newest_ns]
    limits = keep.snapshot_days, keep.full_days, keep.weekly_days
    snapshots_ns, days_ns, weeks_ns = (_days_before(times, days, keep.gap_ns) for days in limits)
    since_ns = min(snapshots_ns, days_ns)
    if reason := contents.suspended or _rival(contents, since_ns):
        return _keep_all(contents, since_ns, reason)
    stays = _needed_log(contents, since_ns)
    for backup in contents.backups:
        if backup.pinned_until_ns > newest_ns:
            stays[backup.name] = "pinned"
        elif not backup.time_ns:
            stays[backup.name] = "its age is unknown"
        elif backup.time_ns >= snapshots_ns:
            stays.setdefault(backup.name, f"younger than {keep.snapshot_days} days")
    for name in _newest_of_each(contents.backups, DAY_NS, days_ns):
        stays.setdefault(name, "the newest of its day")
    for name in _newest_of_each(contents.backups, 7 * DAY_NS, weeks_ns):
        stays.setdefault(name, "the newest of its week")
    for backup in verified[: max(1, keep.least)]:
        stays.setdefault(backup.name, f"one of the newest {max(1, keep.least)} that are verified")
    # The oldest go first: if this ends early, the log that is left has no gap.
    going = [backup.name for backup in reversed(newest_first) if backup.name not in stays]
    going += [item.name for item in sorted(contents.segments, key=_position) if item.name not in stays]
    return RetentionPlan(stays, tuple(going), since_ns)


def own_verified(contents: Contents) -> list[BackupItem]:
    """The verified backups of the cluster's own history, newest first."""
    own = _ancestry(contents, contents.own)
    verified = (backup for backup in contents.backups if backup.verified and _is_on(backup, own))
    return sorted(verified, key=_age, reverse=True)


def _keep_all(contents: Contents, since_ns: int, why: str) -> RetentionPlan:
    names = [backup.name for backup in contents.backups] + [segment.name for segment in contents.segments]
    return RetentionPlan(dict.fromkeys(names, why), (), since_ns, why)


def _rival(contents: Contents, since_ns: int) -> str:
    """Which other lineage may be alive, or ""."""
    made_ns = contents.timelines[contents.own].made_ns
    for other in contents.timelines.values():
        if other.timeline == contents.own or other.ended or other.last_time_ns < since_ns:
            continue
        if other.last_time_ns > made_ns:
            when = f"{time_text(made_ns, 0)}, when " if made_ns else ""  # the first timeline has no time
            return (
                f"timeline {other.timeline} may be alive: it has not ended, and its log continues after "
                f"{when}{contents.own} was created. If it is not needed: "
                + admin_command("timeline-retire", other.timeline)
            )
    return ""


def _days_before(times: Sequence[int], days: int, gap_ns: int) -> int:
    """The time `days` before the newest backup. `times` are those of all backups, newest first."""
    left_ns = days * DAY_NS
    for later_ns, earlier_ns in pairwise(times):
        counted_ns = min(later_ns - earlier_ns, gap_ns)
        if counted_ns >= left_ns:
            return later_ns - left_ns
        left_ns -= counted_ns
    return times[-1] - left_ns


def _newest_of_each(backups: Iterable[BackupItem], period_ns: int, since_ns: int) -> list[str]:
    """The newest backup of each period, on each timeline: a verified one, if there is any."""
    best: dict[tuple[Timeline, int], BackupItem] = {}
    for backup in backups:
        period = backup.timeline, (backup.time_ns - _MONDAY_NS) // period_ns
        if backup.complete and (period not in best or _worth(best[period]) < _worth(backup)):
            best[period] = backup
    return [backup.name for backup in best.values() if backup.time_ns >= since_ns]


def _needed_log(contents: Contents, since_ns: int) -> dict[str, str]:
    """The log from since_ns on, and what a restore to a time in it begins with, on every timeline."""
    reasons: dict[str, str] = {}
    since = time_text(max(0, since_ns), 0)
    for item in contents.timelines.values():
        if item.last_time_ns < since_ns and item.timeline != contents.own:
            continue
        reach = _ancestry(contents, item.timeline)
        begins = [
            backup
            for backup in contents.backups
            if backup.complete
            and _is_on(backup, reach)
            and (
                backup.timeline != item.timeline
                or backup.index == item.base_index
                or backup.time_ns <= since_ns
            )
        ]
        first = max(begins, key=_worth, default=None)
        if first is not None:
            reasons[first.name] = f"restores to {since} begin with it"
        after_index = first.index if first is not None and first.verified else 0
        for segment in contents.segments:
            if after_index < segment.last_index and segment.first_index <= reach.get(segment.timeline, 0):
                reasons[segment.name] = f"log since {since}"
    return reasons


def _ancestry(contents: Contents, timeline: Timeline) -> dict[Timeline, int]:
    """This timeline and its ancestors, each with the last index that this lineage has of it."""
    last_indexes: dict[Timeline, int] = {}
    last_index = 1 << 64
    item: TimelineItem | None = contents.timelines[timeline]
    while item is not None:
        last_indexes[item.timeline] = last_index
        last_index = item.fork_index
        item = contents.timelines.get(item.parent) if item.parent else None
    return last_indexes


def _is_on(backup: BackupItem, reach: Mapping[Timeline, int]) -> bool:
    return backup.index <= reach.get(backup.timeline, -1)


def _age(backup: BackupItem) -> tuple[int, int]:
    return backup.time_ns, backup.index


def _worth(backup: BackupItem) -> tuple[bool, int]:
    """On one lineage, the index alone decides which is newer."""
    return backup.verified, backup.index


def _position(segment: SegmentItem) -> tuple[Timeline, int]:
    return segment.timeline, segment.first_index
