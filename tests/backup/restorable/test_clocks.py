"""A time names exactly one state, even if the clocks of leaders differ or are set back.

A frame is a group of log entries with one timestamp. The plan of a restore has a cut: the last entry that it
includes, and the frames on both sides. `make_env(DISK, now_ns)` sets the clock of the restoring machine.

`Cluster` (tests/support/histories.py) writes the log and the snapshots of a cluster without running a node,
and knows the rows at each index. Its `seal()` ends a log segment and archives it.
"""

from pathlib import Path

import pytest

from neumann.backup.archive.sources import SourceDirectories
from neumann.backup.archive.targets import parse_target
from neumann.backup.restorable.survey import survey
from neumann.backup.restore.destination import RestorePlan
from neumann.env.disk import RealDisk
from neumann.errors import BeyondArchive, RefusedByState
from neumann.format.ids import VOTER, Configuration, Member
from neumann.format.special import Marker, Noop
from tests.backup.restore.restoring import by_time, restore_options, run_restore, timeline_of
from tests.support.histories import SECOND, Cluster, Frame, make_env
from tests.support.restores import plan_restore

DISK = RealDisk()
HOUR = 3600 * SECOND


def fail_over(cluster: Cluster, skew_ns: int) -> None:
    """Switch to a new leader, whose clock differs by `skew_ns` from the true time."""
    cluster.term += 1
    cluster.skew_ns = skew_ns
    cluster.write_special(Noop())


@pytest.fixture(params=["an hour ahead, then failover", "set back by half an hour", "ahead, and ahead again"])
def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Cluster:
    """A cluster with three rows from each of three leaders, whose clocks have these skews."""
    skews = {
        "an hour ahead, then failover": (HOUR, 0, 0),
        "set back by half an hour": (0, -HOUR // 2, -HOUR // 2),
        "ahead, and ahead again": (0, HOUR, 2 * HOUR),
    }
    cluster = Cluster.fresh(DISK, str(tmp_path), 1)
    for number, skew_ns in enumerate(skews[request.param]):
        fail_over(cluster, skew_ns)
        for row in range(3):
            cluster.put(f"{number}-{row}", row)
        cluster.seal()
    return cluster


def plan(cluster: Cluster, time_ns: int, *, exclusive: bool = False) -> RestorePlan:
    """Plan a restore to this time. With `exclusive`, a frame of exactly that time is left out."""
    options = restore_options(by_time(time_ns, exclusive), cluster, f"{cluster.archive}-to")
    return plan_restore(make_env(DISK), options)


def test_every_time_names_one_state_and_the_plan_shows_its_edges(cluster: Cluster) -> None:
    """Log time never goes back: a leader whose clock is behind adds one nanosecond at a time."""
    frames: list[Frame | None] = [None, *cluster.frames]
    for before, frame in zip(frames, cluster.frames, strict=False):
        assert before is None or before.time_ns < frame.time_ns

        # The time of a frame includes that frame.
        cut_at_frame = plan(cluster, frame.time_ns).path.cut
        assert (cut_at_frame.index, cut_at_frame.time_ns) == (frame.last, frame.time_ns)
        assert cut_at_frame.last_frame is not None
        assert cut_at_frame.last_frame[1].time_ns == frame.time_ns

        # A nanosecond earlier, or exclusively, the restore ends with the previous frame.
        if before is not None:
            for earlier in (plan(cluster, frame.time_ns - 1), plan(cluster, frame.time_ns, exclusive=True)):
                assert earlier.path.cut.index == before.last
                assert earlier.path.cut.next_frame is not None
                assert earlier.path.cut.next_frame[1].time_ns == frame.time_ns


def test_what_is_shown_as_recoverable_is_the_end_and_nothing_less(cluster: Cluster) -> None:
    """Bug: the time was cut to the millisecond. After a clock was set back, that left out all later
    writes."""
    end = cluster.archived_end
    (windows,) = survey(DISK, SourceDirectories(cluster.archive, "")).recoverable.values()
    printed = str(windows[-1]).partition(" .. ")[2].partition(" (")[0]  # "<start> .. <end> (...)"

    options = restore_options(parse_target(until=printed), cluster, f"{cluster.archive}-to")
    assert plan_restore(make_env(DISK), options).path.cut.index == end.last
    with pytest.raises(BeyondArchive):
        plan(cluster, end.time_ns + 1)


def set_members(cluster: Cluster, count: int) -> Frame:
    """Write a configuration with this many voters, and return its frame."""
    members = (Member(f"n{n}", bytes([n]) * 16, f"h{n}:7878", VOTER) for n in range(1, count + 1))
    return cluster.write_special(Configuration(tuple(members)))


def test_the_clock_matters_only_if_the_restored_membership_has_peers(tmp_path: Path) -> None:
    cluster = Cluster.fresh(DISK, str(tmp_path), 1)
    alone = cluster.put("a", 1)
    grown = set_members(cluster, 3)
    shrunk = set_members(cluster, 1)
    cluster.write_special(Marker(seal=True, clock_ns=shrunk.time_ns + SECOND, clocks=1))
    cluster.copy_archive()

    def restored_index(frame: Frame) -> int:
        """Plan a restore to this frame on a machine whose clock is an hour behind the log."""
        options = restore_options(parse_target(until_index=frame.last), cluster, f"{cluster.archive}-to")
        return plan_restore(make_env(DISK, alone.time_ns - HOUR), options).path.cut.index

    assert restored_index(alone) == alone.last
    assert restored_index(shrunk) == shrunk.last
    with pytest.raises(RefusedByState):
        restored_index(grown)


def test_a_machine_whose_clock_is_behind_the_archive_restores_nothing(tmp_path: Path) -> None:
    """The new timeline would seem older than writes that it leaves out, and would not fence the old nodes."""
    cluster = Cluster.fresh(DISK, str(tmp_path), 1)
    set_members(cluster, 3)
    end = cluster.put("a", 1)
    clock_ns = end.time_ns + SECOND
    cluster.write_special(Marker(seal=True, clock_ns=clock_ns, clocks=3))
    cluster.copy_archive()

    options = restore_options(by_time(end.time_ns), cluster, f"{cluster.archive}-to")
    with pytest.raises(RefusedByState) as refused:
        plan_restore(make_env(DISK, clock_ns - 3 * SECOND), options)
    assert refused.value.detail["reason"] == "slow_clock"

    assert plan_restore(make_env(DISK, clock_ns), options).path.cut.index == end.last


def test_the_clock_is_compared_with_all_timelines(tmp_path: Path) -> None:
    """Bug: a second restore, from the first timeline again, looked only at the end of that one. The timeline
    of the first restore had newer writes."""
    cluster = Cluster.fresh(DISK, str(tmp_path), 1)
    set_members(cluster, 3)
    index = cluster.put("a", 1).last
    cluster.seal()

    # The first restore creates a timeline, which runs for an hour.
    run_restore(restore_options(parse_target(until_index=index), cluster))
    child = Cluster.restored(cluster, cluster.root, cluster.rows)
    clock_ns = child.manifest.history.records[-1].time_ns + HOUR
    child.wall_ns = clock_ns - SECOND
    child.write_special(Marker(seal=True, clock_ns=clock_ns, clocks=3))
    child.copy_archive()

    # A second restore of the original timeline is refused while its clock shows a time within that hour.
    again = restore_options(parse_target(until_index=index), cluster, timeline=timeline_of(cluster))
    with pytest.raises(RefusedByState) as refused:
        plan_restore(make_env(DISK, clock_ns - HOUR // 2), again)
    assert refused.value.detail["reason"] == "slow_clock"
    assert plan_restore(make_env(DISK, clock_ns + HOUR), again).path.cut.index == index


def test_a_time_at_which_the_clock_was_wrong_is_refused_unless_it_was_printed(tmp_path: Path) -> None:
    """Bug: the restore to the present left out every write since the clock was ahead, and exited with 0."""
    cluster = Cluster.fresh(DISK, str(tmp_path), 1)
    cluster.seal()
    fail_over(cluster, 8 * HOUR)
    cluster.put("while ahead", 1)
    fail_over(cluster, 0)
    late = cluster.put("since", 1)
    cluster.write_special(Marker(seal=True, clock_ns=cluster.wall_ns, clocks=1))
    cluster.copy_archive()
    index = cluster.frames[-1].last

    # The true present is in the range for which log time was wrong.
    with pytest.raises(BeyondArchive) as refused:
        plan(cluster, cluster.wall_ns)
    assert refused.value.detail["reason"] == "clock_skew"
    assert f"--until-index {index}, when the clocks showed" in refused.value.remedy

    # The exact timestamp of a frame, as a command prints it, is accepted.
    assert plan(cluster, late.time_ns).path.cut.index == late.last
    assert plan(cluster, late.time_ns, exclusive=True).path.cut.index == late.first - 1
