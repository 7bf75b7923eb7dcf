"""The retention policy against a cluster that lives for months: what it promises can always be restored.

The cluster writes, makes backups, restores, and has wrong clocks. `expire` runs all the time, and deletes
what the policy says, or only the first part of that. A few lines here work out what could be restored before,
and what still can be.
"""

from __future__ import annotations

import copy
from collections.abc import Collection
from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from neumann.backup.retention.policy import (
    DAY_NS,
    GAP_MAX_NS,
    BackupItem,
    Contents,
    Keep,
    RetentionPlan,
    SegmentItem,
    TimelineItem,
    plan,
)
from neumann.format.ids import Timeline

T0_NS = 1_700_000_000_000_000_000
KEEP = Keep()
ENTRIES = 10
JUMP = 10**6
FIRST = Timeline(1, 1)


@dataclass
class World:
    """A cluster and its repository. `backups` and `segments` have all that was ever made, `true_ns` when that
    was, `left` the names of what is still there."""

    now_ns: int = T0_NS
    log_ns: int = T0_NS
    clock_ahead_ns: int = 0
    jumps: int = 0
    index: int = 0
    own: Timeline = FIRST
    timelines: dict[Timeline, TimelineItem] = field(
        default_factory=lambda: {FIRST: TimelineItem(FIRST, None, 0, 0, 0, False, 0)}
    )
    backups: dict[str, BackupItem] = field(default_factory=dict)
    segments: dict[str, SegmentItem] = field(default_factory=dict)
    true_ns: dict[str, int] = field(default_factory=dict)
    left: set[str] = field(default_factory=set)
    gone_at_fork: set[str] = field(default_factory=set)
    """A restore may split a week between two branches after that week was thinned."""

    # --- what happens ----------------------------------------------------------------------------

    def write(self, hours: int, timeline: Timeline | None = None) -> None:
        """A segment of log, at the end of that time."""
        timeline = timeline or self.own
        self.now_ns += hours * DAY_NS // 24
        self.log_ns = max(self.log_ns + 1, self.now_ns + self.clock_ahead_ns)
        first, self.index = self.index + 1, self.index + ENTRIES
        name = f"wal/{timeline}-{first}"
        self.segments[name] = SegmentItem(name, timeline, first, self.index)
        self.timelines[timeline] = self.timelines[timeline]._replace(last_time_ns=self.log_ns)
        self._add(name)

    def back_up(self, *, verified: bool = True, complete: bool = True, until_ns: int = 0) -> None:
        """A backup of the current state."""
        name = f"snapshots/{self.index}"
        is_good = verified and complete
        self.backups[name] = BackupItem(name, self.own, self.index, self.log_ns, complete, is_good, until_ns)
        self._add(name)

    def restore(self, days: int) -> None:
        """Go back to the end of a segment that is so old, on a new timeline. Its first state is a backup."""
        reach, reachable = ancestry(self.timelines, self.own), self.reachable(self.left)
        segments = [
            segment
            for name, segment in self.segments.items()
            if segment.last_index <= reach.get(segment.timeline, -1)
            and self.true_ns[name] <= self.now_ns - days * DAY_NS
            and segment.last_index in reachable
        ]
        if not segments:
            return
        self.gone_at_fork = self.backups.keys() - self.left
        cut = max(segments, key=lambda segment: segment.last_index)
        self.own = Timeline(self.own.counter + 1, len(self.timelines))
        self.index += JUMP
        self.log_ns = max(self.log_ns, self.now_ns + self.clock_ahead_ns) + 1
        self.timelines[self.own] = TimelineItem(
            self.own, cut.timeline, cut.last_index, self.index, self.log_ns, False, self.log_ns
        )
        self.back_up(verified=False)

    def start_again(self) -> None:
        """Continue at the end of the log on a new timeline, as a job without a volume does."""
        parent = self.own
        self.own = Timeline(parent.counter + 1, len(self.timelines))
        self.timelines[self.own] = TimelineItem(
            self.own, parent, self.index, self.index + JUMP, self.log_ns, False, self.log_ns
        )
        self.index += JUMP

    def expire(self, part: float = 1.0) -> RetentionPlan:
        """Delete what goes, or only the first part of it."""
        contents = Contents(
            self.timelines,
            self.own,
            [self.backups[name] for name in self.left & self.backups.keys()],
            [self.segments[name] for name in self.left & self.segments.keys()],
        )
        planned = plan(contents, KEEP)
        assert planned.stays.keys() | set(planned.going) == self.left
        assert not planned.stays.keys() & set(planned.going)
        self.left -= set(planned.going[: round(part * len(planned.going))])
        return planned

    def _add(self, name: str) -> None:
        self.true_ns[name] = self.now_ns
        self.left.add(name)

    # --- what can be restored --------------------------------------------------------------------

    def reachable(self, there: Collection[str]) -> set[int]:
        """The ends of segments to which these files lead, from a verified backup or from the first entry."""
        indexes = {0}
        bases = {item.base_index: item.fork_index for item in self.timelines.values() if item.parent}
        for segment in self.segments.values():
            before, end = segment.first_index - 1, segment.last_index
            before = bases[before] if before in bases and not self._is_good(before, there) else before
            if self._is_good(end, there) or (
                segment.name in there and (before in indexes or self._is_good(before, there))
            ):
                indexes.add(end)
        return indexes

    def _is_good(self, index: int, there: Collection[str]) -> bool:
        name = f"snapshots/{index}"
        return name in there and self.backups[name].verified

    def check(self) -> None:
        """What is promised can still be restored. Each clock that was ahead costs a week at the most."""
        slack_ns = self.jumps * GAP_MAX_NS
        lost = self.reachable(self.true_ns) - self.reachable(self.left)
        for name, segment in self.segments.items():
            if self.now_ns - self.true_ns[name] <= KEEP.full_days * DAY_NS - slack_ns:
                assert segment.last_index not in lost
        there = [self.backups[name] for name in self.left & self.backups.keys()]
        ages_ns = {name: self.now_ns - self.true_ns[name] + slack_ns for name in self.backups}
        for name, backup in self.backups.items():
            if ages_ns[name] <= KEEP.snapshot_days * DAY_NS or backup.pinned_until_ns > self.log_ns:
                assert backup in there
        lineages = {tip: ancestry(self.timelines, tip) for tip in self.timelines}
        branches = {
            name: max(
                tip for tip, reach in lineages.items() if backup.index <= reach.get(backup.timeline, -1)
            )
            for name, backup in self.backups.items()
        }
        for days, period in ((KEEP.full_days, 1), (KEEP.weekly_days, 7)):
            made = {
                name: (branches[name], period_of(backup, period))
                for name, backup in self.backups.items()
                if backup.complete
            }
            past = {one for name, one in made.items() if ages_ns[name] > days * DAY_NS}
            promised = {one for name, one in made.items() if name not in self.gone_at_fork}
            assert promised - past <= {made[name] for name in self.left & made.keys()}

    def check_size(self) -> None:
        """After more than a year of good backups nothing is there that is not promised."""
        ages = {name: (self.now_ns - self.true_ns[name]) / DAY_NS for name in self.left}
        assert max(age for name, age in ages.items() if name in self.segments) <= KEEP.full_days + 2
        there = [self.backups[name] for name in self.left & self.backups.keys()]
        unpinned = [backup.name for backup in there if backup.pinned_until_ns < self.log_ns]
        assert max(ages[name] for name in unpinned) <= KEEP.weekly_days + 2
        assert len(unpinned) <= 8 + 24 + 49


def period_of(backup: BackupItem, days: int) -> int:
    """The day of the backup, or the week, which begins on Monday."""
    return (backup.time_ns // DAY_NS + 3) // days


def ancestry(timelines: dict[Timeline, TimelineItem], timeline: Timeline) -> dict[Timeline, int]:
    """The timeline and its ancestors, each with the last index that counts."""
    last_indexes, index = {timeline: 1 << 64}, 0
    while (parent := timelines[timeline].parent) is not None:
        index, timeline = timelines[timeline].fork_index, parent
        last_indexes[timeline] = index
    return last_indexes


PARTS = st.sampled_from((1.0, 1.0, 0.5, 0.1))
STEPS = st.one_of(
    st.tuples(st.just("days"), st.integers(1, 60), PARTS),
    st.tuples(st.just("days"), st.integers(100, 200), PARTS),
    st.tuples(st.just("busy"), st.integers(1, 12), PARTS),
    st.tuples(st.just("no backups"), st.integers(1, 40), PARTS),
    st.tuples(st.just("unverified"), st.integers(1, 40), PARTS),
    st.tuples(st.just("corrupt"), st.integers(1, 3), PARTS),
    st.tuples(st.just("pin"), st.integers(1, 100), PARTS),
    st.tuples(st.just("restore"), st.integers(0, 40), PARTS),
)
CLOCKS = st.tuples(st.just("clock"), st.integers(-400, 4000), PARTS)


def live(world: World, what: str, number: int, part: float = 1.0) -> None:
    """One step. `expire` runs after each day, and all is checked every five days and at the end."""
    for turn in range(number if what in ("days", "busy", "no backups", "unverified", "corrupt") else 1):
        match what:
            case "restore":
                world.restore(number)
            case "clock":
                world.clock_ahead_ns = number * DAY_NS
                world.jumps += number > 0
            case _:
                hours = 1 if what == "busy" else 12
                world.write(hours)
                if what != "no backups":
                    until_ns = world.log_ns + number * DAY_NS if what == "pin" else 0
                    world.back_up(
                        verified=what != "unverified", complete=what != "corrupt", until_ns=until_ns
                    )
                world.write(hours)
        world.expire(part)
        if turn % 5 == 0:
            world.check()
    world.check()


@pytest.mark.release
@settings(max_examples=12, deadline=None)
@given(st.lists(STEPS, min_size=1, max_size=8))
def test_every_promised_time_can_be_restored_and_nothing_else_stays_for_long(steps):
    world = World()
    for step in steps:
        live(world, *step)
    live(world, "days", KEEP.weekly_days + GAP_MAX_NS // DAY_NS)
    world.check_size()


@pytest.mark.integration
@settings(max_examples=20, deadline=None)
@given(st.lists(st.one_of(STEPS, CLOCKS), min_size=1, max_size=8))
def test_a_wrong_clock_costs_a_week_at_the_most(steps):
    world = World()
    for step in steps:
        live(world, *step)


def test_nothing_expires_while_another_timeline_may_be_alive():
    """The old nodes ran on through the restore. That ends when they give way, or are silent for 30 days."""
    world = World()
    live(world, "days", 100)
    old = world.own
    world.restore(2)
    world.write(1, old)
    for _ in range(KEEP.full_days):
        live(world, "days", 1)
        planned = world.expire()
        assert not planned.going
        assert str(old) in planned.held
    ended = copy.deepcopy(world)
    ended.timelines[old] = ended.timelines[old]._replace(ended=True)
    assert ended.expire().going
    live(world, "days", 2)
    assert not world.expire().held
    world.check()


def test_the_first_timeline_is_not_dated_1970():
    world = World()
    live(world, "days", 3)
    other = Timeline(2, 1)
    world.timelines[other] = TimelineItem(other, FIRST, ENTRIES, JUMP, world.now_ns, False, world.now_ns)
    held = world.expire().held
    assert str(other) in held
    assert "1970" not in held


@pytest.mark.integration
def test_nothing_goes_without_a_verified_backup():
    world = World()
    live(world, "unverified", 400)
    assert world.left == world.true_ns.keys()
    assert "verified" in world.expire().held


def test_a_backup_of_unknown_age_stays():
    """A later release wrote its manifest, or it is corrupt: only a person can say that nobody needs it."""
    world = World()
    live(world, "days", 100)
    world.backups["snapshots/odd"] = BackupItem("snapshots/odd", world.own, 5, 0, False, False)
    world.left.add("snapshots/odd")
    assert "unknown" in world.expire().stays["snapshots/odd"]


@pytest.mark.integration
@pytest.mark.parametrize("hours", [1, 6])
def test_a_timeline_for_each_run_keeps_what_one_timeline_keeps(hours):
    job, service = World(), World()
    for run in range(480):
        if run:
            job.start_again()
        for world in (job, service):
            world.write(hours)
            world.back_up()
            if run % 24 == 23:
                world.expire()
    job.check()
    for kind in ("snapshots/", "wal/"):
        kept = [sum(name.startswith(kind) for name in world.left) for world in (job, service)]
        assert kept[1] <= kept[0] <= kept[1] + 1  # the oldest backup, from which the log reaches the others


@pytest.mark.integration
def test_the_oldest_backup_of_a_restored_timeline_expires_too():
    world = World()
    live(world, "days", 3)
    world.restore(1)
    live(world, "days", KEEP.weekly_days + 10)
    world.check_size()


def test_the_end_of_a_fenced_parent_stays_while_its_log_is_needed():
    """Without the entry that ended it, its writes after the fork would look like a conflict."""
    world = World()
    live(world, "days", 1)
    world.start_again()
    world.write(1, FIRST)
    end = list(world.segments)[-1]
    world.timelines[FIRST] = world.timelines[FIRST]._replace(ended=True)
    for day in range(KEEP.full_days + 5):
        world.write(24)
        world.back_up(verified=day > KEEP.full_days)
    assert end in world.expire().stays
