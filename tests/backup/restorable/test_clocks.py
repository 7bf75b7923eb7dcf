"""Leaders' clocks differ or are set back. A time still names one state, and a plan shows its edges."""

from __future__ import annotations

from pathlib import Path

import pytest

from neumann.backup.archive.sources import Source
from neumann.backup.archive.targets import parse_target
from neumann.backup.restorable.survey import survey
from neumann.backup.restore.destination import RestorePlan
from neumann.env.disk import RealDisk
from neumann.errors import BeyondArchive, RefusedByState
from neumann.format.ids import VOTER, Configuration, Member
from neumann.format.special import Marker, Noop
from tests.backup.restore.restoring import by_time, own, request, run_restore
from tests.support.histories import SECOND, Cluster, Frame, make_env
from tests.support.restores import plan_restore

DISK = RealDisk()
HOUR = 3600 * SECOND


def fail_over(cluster: Cluster, skew_ns: int) -> None:
    """Another leader, whose clock differs by `skew_ns` from the true time."""
    cluster.term += 1
    cluster.skew_ns = skew_ns
    cluster.write_special(Noop())


@pytest.fixture(params=["an hour ahead, then failover", "set back by half an hour", "ahead, and ahead again"])
def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Cluster:
    """Three rows from each of three leaders."""
    skews = {
        "an hour ahead, then failover": (HOUR, 0, 0),
        "set back by half an hour": (0, -HOUR // 2, -HOUR // 2),
        "ahead, and ahead again": (0, HOUR, 2 * HOUR),
    }
    made = Cluster.fresh(DISK, str(tmp_path), 1)
    for number, skew_ns in enumerate(skews[request.param]):
        fail_over(made, skew_ns)
        for row in range(3):
            made.put(f"{number}-{row}", row)
        made.seal()
    return made


def plan(cluster: Cluster, time_ns: int, *, exclusive: bool = False) -> RestorePlan:
    return plan_restore(
        make_env(DISK), request(by_time(time_ns, exclusive), cluster, f"{cluster.archive}-to")
    )


def test_every_time_names_one_state_and_the_plan_shows_its_edges(cluster: Cluster) -> None:
    """Log time never goes back: a leader whose clock is behind adds one nanosecond at a time."""
    frames: list[Frame | None] = [None, *cluster.frames]
    for before, frame in zip(frames, cluster.frames, strict=False):
        assert before is None or before.time_ns < frame.time_ns
        here = plan(cluster, frame.time_ns).path.cut
        assert (here.index, here.time_ns) == (frame.last, frame.time_ns)
        assert here.last_frame is not None
        assert here.last_frame[1].time_ns == frame.time_ns
        if before is not None:
            for cut in (plan(cluster, frame.time_ns - 1), plan(cluster, frame.time_ns, exclusive=True)):
                assert cut.path.cut.index == before.last
                assert cut.path.cut.next_frame is not None
                assert cut.path.cut.next_frame[1].time_ns == frame.time_ns


def test_what_is_shown_as_recoverable_is_the_end_and_nothing_less(cluster: Cluster) -> None:
    """Bug: the time was cut to the millisecond. After a clock was set back, that left out all later
    writes."""
    end = cluster.archived_end
    (windows,) = survey(DISK, Source(cluster.archive, "")).recoverable.values()
    printed = str(windows[-1]).partition(" .. ")[2].partition(" (")[0]
    wanted = request(parse_target(until=printed), cluster, f"{cluster.archive}-to")
    assert plan_restore(make_env(DISK), wanted).path.cut.index == end.last
    with pytest.raises(BeyondArchive):
        plan(cluster, end.time_ns + 1)


def set_members(cluster: Cluster, count: int) -> Frame:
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
        wanted = request(parse_target(until_index=frame.last), cluster, f"{cluster.archive}-to")
        return plan_restore(make_env(DISK, alone.time_ns - HOUR), wanted).path.cut.index

    assert restored_index(alone) == alone.last
    assert restored_index(shrunk) == shrunk.last
    with pytest.raises(RefusedByState):
        restored_index(grown)


def test_a_machine_whose_clock_is_behind_the_archive_restores_nothing(tmp_path: Path) -> None:
    """The new timeline would seem older than writes that it leaves out, and the old nodes would not give way
    to it."""
    cluster = Cluster.fresh(DISK, str(tmp_path), 1)
    set_members(cluster, 3)
    end = cluster.put("a", 1)
    clock_ns = end.time_ns + SECOND
    cluster.write_special(Marker(seal=True, clock_ns=clock_ns, clocks=3))
    cluster.copy_archive()
    wanted = request(by_time(end.time_ns), cluster, f"{cluster.archive}-to")
    with pytest.raises(RefusedByState) as refused:
        plan_restore(make_env(DISK, clock_ns - 3 * SECOND), wanted)
    assert refused.value.detail["reason"] == "slow_clock"
    assert plan_restore(make_env(DISK, clock_ns), wanted).path.cut.index == end.last


def test_the_clock_is_compared_with_all_timelines(tmp_path: Path) -> None:
    """Bug: a second restore, from the first timeline again, looked only at the end of that one. The timeline
    of the first restore had newer writes."""
    cluster = Cluster.fresh(DISK, str(tmp_path), 1)
    set_members(cluster, 3)
    index = cluster.put("a", 1).last
    cluster.seal()
    run_restore(request(parse_target(until_index=index), cluster))
    child = Cluster.restored(cluster, cluster.root, cluster.rows)
    clock_ns = child.manifest.history.records[-1].time_ns + HOUR
    child.wall_ns = clock_ns - SECOND
    child.write_special(Marker(seal=True, clock_ns=clock_ns, clocks=3))
    child.copy_archive()
    again = request(parse_target(until_index=index), cluster, timeline=own(cluster))
    with pytest.raises(RefusedByState) as refused:
        plan_restore(make_env(DISK, clock_ns - HOUR // 2), again)
    assert refused.value.detail["reason"] == "slow_clock"
    assert plan_restore(make_env(DISK, clock_ns + HOUR), again).path.cut.index == index


def test_a_time_at_which_the_clock_was_wrong_is_refused_unless_it_was_printed(tmp_path: Path) -> None:
    """Bug: the restore to the present left out every write since the clock was ahead, and exited with 0."""
    made = Cluster.fresh(DISK, str(tmp_path), 1)
    made.seal()
    fail_over(made, 8 * HOUR)
    made.put("while ahead", 1)
    fail_over(made, 0)
    late = made.put("since", 1)
    made.write_special(Marker(seal=True, clock_ns=made.wall_ns, clocks=1))
    made.copy_archive()
    index = made.frames[-1].last
    with pytest.raises(BeyondArchive) as refused:
        plan(made, made.wall_ns)
    assert refused.value.detail["reason"] == "clock_skew"
    assert f"--until-index {index}, when the clocks showed" in refused.value.remedy
    assert plan(made, late.time_ns).path.cut.index == late.last
    assert plan(made, late.time_ns, exclusive=True).path.cut.index == late.first - 1
