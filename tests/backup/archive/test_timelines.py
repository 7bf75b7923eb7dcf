"""An archive with several timelines: which of them a recovery target means, and which targets are refused.

Each restore begins a new timeline. A `Cluster` (tests/support/histories.py) writes a log and archives it at
each `seal()`. `restored(cluster, index)` restores it, and returns the new cluster after it has archived one
row. `recover` restores into a new directory, and returns the rows. An `Ended` entry marks the timeline that
writes it as fenced. In a plan, `path.cut` is the last entry to restore, and `path.origin` is the (timeline,
index) at which that entry was written.
"""

import re
from dataclasses import replace
from pathlib import Path

import pytest

from neumann.backup.archive.catalog import Catalog
from neumann.backup.archive.running import Running
from neumann.backup.archive.sources import SourceDirectories
from neumann.backup.archive.targets import LATEST, Target, parse_target
from neumann.backup.archive.timelines import lineage_of
from neumann.backup.data_directory import swap
from neumann.backup.restorable.survey import survey
from neumann.backup.restore.destination import RestorePlan
from neumann.env.disk import RealDisk
from neumann.errors import ArchiveGap, BadInput, BeyondArchive, WrongHistory
from neumann.format import history as history_format
from neumann.format.history import History, HistoryRecord
from neumann.format.ids import Timeline
from neumann.format.special import Ended
from tests.backup.archive.restored import restored, timeline_number
from tests.backup.restore.restoring import by_time, recover, restore_options, run_restore
from tests.backup.restore.restoring import timeline_of as timeline_name
from tests.support.histories import SECOND, T0, Cluster, Peers, make_env, segment_files
from tests.support.restores import plan_restore

DISK = RealDisk()
HOUR = 3600 * SECOND


@pytest.fixture
def production(tmp_path: Path) -> Cluster:
    """A cluster that has archived six puts (indexes 1 to 6), and then the restore point "here"."""
    cluster = Cluster.fresh(DISK, str(tmp_path), 1)
    for number in range(6):
        cluster.put(f"k{number}", number)
    cluster.seal("here")
    return cluster


def plan(cluster: Cluster, target: Target, timeline: str = "") -> RestorePlan:
    return plan_restore(
        make_env(DISK), restore_options(target, cluster, f"{cluster.archive}-to", timeline=timeline)
    )


def planned_timeline(cluster: Cluster, target: Target, timeline: str = "") -> Timeline:
    """Return the timeline on which the last entry to be restored was written."""
    origin_timeline, _ = plan(cluster, target, timeline).path.origin
    return origin_timeline


def planned_index(cluster: Cluster, target: Target, timeline: str = "") -> int:
    """Return the index at which the last entry to be restored was written."""
    _, origin_index = plan(cluster, target, timeline).path.origin
    return origin_index


def test_latest_after_two_restores_is_the_cluster_that_runs(production: Cluster, tmp_path: Path) -> None:
    """Bug: after a restore to a wrong target and a second one further back, `latest` was always refused.

    The daily check failed with it.
    """
    first = restored(production, 4)
    second = restored(replace(production, root=f"{tmp_path}/again"), 2)
    assert [timeline_number(cluster) for cluster in (production, first, second)] == [1, 2, 3]

    assert recover(LATEST, production, f"{tmp_path}/r") == second.rows

    surveyed = survey(DISK, SourceDirectories(production.archive, ""), bodies=True)
    assert surveyed.unreachable == []
    assert surveyed.latest == second.manifest.history
    assert [str(lineage.timeline) for lineage in surveyed.lineages] == [
        timeline_name(production),
        timeline_name(first),
        timeline_name(second),
    ]
    assert set(surveyed.recoverable) == {
        timeline_name(production),
        timeline_name(first),
        timeline_name(second),
    }

    for cluster in (production, first, second):
        assert (
            recover(
                LATEST, production, f"{tmp_path}/{timeline_name(cluster)}", timeline=timeline_name(cluster)
            )
            == cluster.rows
        )


def test_a_time_that_an_earlier_restore_has_undone(production: Cluster, tmp_path: Path) -> None:
    """At 11:40 an operator restored to 10:30, but 11:00 would have been right. That time must still work."""
    undone = production.frames[4]
    child = restored(production, 2)

    planned = plan(production, by_time(undone.time_ns))
    assert planned.path.origin == (production.manifest.history.timeline, undone.last)
    (note,) = planned.notes
    assert "this is the state that the restore of 2023-11-14T23:13:20.000Z left" in note
    assert recover(by_time(undone.time_ns), production, f"{tmp_path}/r") == production.rows_at(undone.last)

    # A time before the fork needs no note. With --timeline, the child's state at the undone time is the fork.
    before = plan(production, by_time(production.frames[1].time_ns))
    assert before.path.origin[1] == 2
    assert not before.notes, "no restore has undone it"
    assert planned_index(production, by_time(undone.time_ns), timeline_name(child)) == 2

    # A time after the restore means the child.
    after = plan(production, by_time(child.archived_end.time_ns))
    assert after.path.cut.index == child.log.last.index
    assert any(f"--timeline {timeline_name(production)}" in note for note in after.notes), (
        "it leaves later rows out"
    )


def test_an_index_or_a_name_that_a_restore_has_left_is_taken_only_from_a_named_timeline(
    production: Cluster,
) -> None:
    restored(production, 2)

    for target in (parse_target(until_index=4), parse_target(until_name="here")):
        with pytest.raises((BadInput, BeyondArchive)) as refused:
            plan(production, target)
        assert f"--timeline {timeline_name(production)}" in refused.value.remedy
        assert (
            planned_timeline(production, target, timeline_name(production))
            == production.manifest.history.timeline
        )


def test_a_trial_that_archived_into_the_repository_of_the_cluster(
    production: Cluster, tmp_path: Path
) -> None:
    """Bug: an operator restored a copy beside the cluster, and started it to inspect it.

    `latest` followed the copy, and left out all that the cluster wrote since, with exit code 0
    (pgbackrest#1616).
    """
    # As long as production writes no row, `latest` means the trial.
    trial = restored(production, 2, f"{tmp_path}/trial")
    assert planned_timeline(production, LATEST) == trial.manifest.history.timeline
    production.wall_ns += 24 * HOUR
    production.seal()
    assert planned_timeline(production, LATEST) == trial.manifest.history.timeline, "a marker is no data"

    # Once both have new rows, later targets are ambiguous, and the error describes both timelines.
    production.put("since", 1)
    last = production.put("since", 2)
    production.seal("nightly")
    for target in (LATEST, by_time(last.time_ns), parse_target(until_name="nightly")):
        with pytest.raises(WrongHistory, match="may mean either of 2 timelines") as refused:
            plan(production, target)
        for cluster, created, rows in ((production, "22:13:20", "2 rows"), (trial, "23:13:20", "1 row")):
            summary = f"{timeline_name(cluster)}, created 2023-11-14T{created}.000000000Z, {rows} since"
            assert summary in refused.value.message
        choices = {f"--timeline {timeline_name(cluster)}" for cluster in (production, trial)}
        assert set(re.findall(r"--timeline [\w-]+", refused.value.remedy)) == choices
    surveyed = survey(DISK, SourceDirectories(production.archive, ""))
    assert surveyed.latest is None
    assert [error.exit_code for error in surveyed.unreachable] == [WrongHistory.exit_code]

    # A named timeline, or a time before the trial, is still clear.
    assert recover(LATEST, production, f"{tmp_path}/r", timeline=timeline_name(production)) == production.rows
    assert planned_index(production, by_time(production.frames[5].time_ns)) == 6, "before the trial"

    # Production's timeline is fenced, which ends the ambiguity.
    production.write_special(Ended(trial.manifest.history.timeline, "a test"))
    production.seal()
    assert planned_timeline(production, LATEST) == trial.manifest.history.timeline, "production was fenced"


def test_a_running_cluster_always_means_its_own_timeline(production: Cluster, tmp_path: Path) -> None:
    """A copy has archived into the cluster's repository. The running cluster needs no --timeline.

    The plan says which option to add once the cluster is stopped.
    """
    restored(production, 2, f"{tmp_path}/trial")
    production.wall_ns += 24 * HOUR
    last = production.put("since", 1)
    production.seal()

    for target in (LATEST, by_time(last.time_ns)):
        wanted = restore_options(
            target, production, f"{tmp_path}/r", running=Running(timeline_name(production))
        )
        planned = plan_restore(make_env(DISK), wanted)
        assert planned.path.cut.history == production.manifest.history
        assert planned.path.cut.index >= last.last
        (note,) = planned.notes
        assert f"add --timeline {timeline_name(production)}" in note

    surveyed = survey(
        DISK, SourceDirectories(production.archive, ""), running=Running(timeline_name(production))
    )
    assert surveyed.latest == production.manifest.history
    assert surveyed.unreachable == []


def test_the_highest_timeline_that_ended_is_not_the_latest(production: Cluster, tmp_path: Path) -> None:
    """A copy was fenced by the cluster that had kept running. A time at which both ran is ambiguous."""
    trial = restored(production, 2, f"{tmp_path}/trial")
    both_running_ns = production.wall_ns = trial.now_ns + HOUR
    production.put("since", 1)
    production.seal()

    # The trial ends.
    trial.wall_ns = both_running_ns + HOUR
    trial.write_special(Ended(production.manifest.history.timeline, "a test"))
    trial.seal()
    assert planned_timeline(production, LATEST) == production.manifest.history.timeline
    with pytest.raises(WrongHistory):
        plan(production, by_time(production.archived_end.time_ns))

    # A time after the trial's end is clear again.
    production.wall_ns = trial.now_ns + HOUR
    last = production.put("later", 1)
    production.seal()
    assert plan(production, by_time(last.time_ns)).path.cut.index == last.last

    # Production's timeline ends too.
    production.write_special(Ended(Timeline(9, 9), "a test"))
    production.seal()
    with pytest.raises(WrongHistory, match="every timeline of the archive has ended"):
        plan(production, LATEST)


def test_the_creation_of_a_later_timeline_proves_nothing_about_the_end_of_an_earlier_one(
    production: Cluster, tmp_path: Path
) -> None:
    """The archive ended at 11:38, writes went on until 11:39:30, and the restore was at 11:40. Bug: a restore
    to 11:39 found the first frame of the new timeline, and succeeded without the writes of that minute."""
    end = production.archived_end
    lost = production.put("not archived", 1)
    production.log.close()
    child = restored(production, end.last)

    with pytest.raises(BeyondArchive, match="after the archive's end"):
        plan(production, by_time(lost.time_ns))
    assert plan(production, by_time(end.time_ns)).path.cut.index == end.last
    assert recover(LATEST, production, f"{tmp_path}/r") == child.rows


def test_a_second_restore_on_a_host_whose_clock_is_an_hour_behind(
    production: Cluster, tmp_path: Path
) -> None:
    first = restored(production, 4)
    first.wall_ns += 2 * HOUR
    first.put("later", 1)
    first.seal()
    second = restored(replace(production, root=f"{tmp_path}/again"), 2, clock_ns=first.now_ns - HOUR)

    assert second.manifest.history.records[-1].time_ns == first.now_ns, "never older than what it saw"
    assert recover(LATEST, production, f"{tmp_path}/r") == second.rows
    with pytest.raises(WrongHistory, match="may mean either of 2 timelines"):
        plan(production, by_time(second.archived_end.time_ns))


def test_the_start_of_the_timeline_is_missing(production: Cluster, tmp_path: Path) -> None:
    """If the first segment of the newest timeline is lost, no older timeline is restored in its place."""
    child = restored(production, 4)
    time_ns = child.archived_end.time_ns
    child.put("more", 1)
    child.seal()
    next(path for path in segment_files(production.archive) if path.name.startswith("00000002")).unlink()

    for target in (LATEST, by_time(time_ns)):
        with pytest.raises(ArchiveGap, match=f"timeline {timeline_name(child)}"):
            plan(production, target)


def test_a_restore_gives_its_timeline_a_number_above_all_that_it_can_see(
    production: Cluster, tmp_path: Path
) -> None:
    """Bug: two restores of one timeline got the same number, and the same indexes for other rows."""
    # Two peers report that they are on the timelines 7 and 5.
    replies = {}
    for number, host in ((7, "h2:7878"), (5, "h3:7878")):
        old = production.manifest.history
        peer = old.child(old.records[0]._replace(timeline=Timeline(number, 1), parent=old.timeline))
        replies[host] = {
            "cluster_id": old.cluster_id,
            "serves": False,
            "history": history_format.encode(peer),
        }
    peers = {"n2": "h2:7878", "n3": "h3:7878", "n4": "h4:7878"}
    wanted = restore_options(parse_target(until_index=4), production, peers=peers)
    assert run_restore(wanted, Peers(replies)).restored.timeline.counter == 8  # type: ignore[arg-type]

    # A state that was set aside counts too.
    old_id = swap.set_aside(DISK, production.paths, "test", production.now_ns)
    assert old_id
    again = run_restore(restore_options(parse_target(until_index=2), production)).restored
    assert again.timeline.counter == 9, "the one in aside/ was 8"

    # So does the data directory, when the restore goes to another one.
    elsewhere = restore_options(parse_target(until_index=2), production, f"{tmp_path}/r").replace(
        data_dir=production.root
    )
    third = run_restore(elsewhere).restored
    assert third.timeline.counter == 10
    assert third.base_index > again.base_index


def test_the_restores_of_the_first_release_are_in_the_order_of_their_times(production: Cluster) -> None:
    """The first release numbered a timeline one above its parent, so a later restore may have a lower number.

    Here the first timeline is restored, then that restore, and then the first timeline again.
    """
    first = production.manifest.history
    catalog = Catalog(DISK, production.archive)
    made_ns = production.now_ns

    def child(parent: History, after_ns: int, random: int) -> History:
        timeline = Timeline(parent.timeline.counter + 1, random)
        record = HistoryRecord(timeline, parent.timeline, 3, T0, 10**9, 5, made_ns + after_ns, "a test")
        catalog.add_history(parent.child(record))
        return parent.child(record)

    second = child(first, after_ns=1, random=9)
    third = child(second, after_ns=2, random=5)
    newest = child(first, after_ns=3, random=1)

    assert lineage_of(catalog, LATEST).history == newest
    for after_ns, history in enumerate((first, second, third, newest)):
        assert lineage_of(catalog, by_time(made_ns + after_ns)).history == history
