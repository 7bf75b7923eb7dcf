"""Several timelines in one archive: which one a target means, and what is refused."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest

from neumann.backup.archive.catalog import Catalog
from neumann.backup.archive.running import Running
from neumann.backup.archive.sources import Source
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
from tests.backup.archive.restored import number_of, restored
from tests.backup.restore.restoring import by_time, own, recover, request, run_restore
from tests.support.histories import SECOND, T0, Cluster, Peers, make_env, segment_files
from tests.support.restores import plan_restore

DISK = RealDisk()
HOUR = 3600 * SECOND


@pytest.fixture
def production(tmp_path: Path) -> Cluster:
    """Six archived rows."""
    made = Cluster.fresh(DISK, str(tmp_path), 1)
    for number in range(6):
        made.put(f"k{number}", number)
    made.seal("here")
    return made


def plan(cluster: Cluster, target: Target, timeline: str = "") -> RestorePlan:
    return plan_restore(make_env(DISK), request(target, cluster, f"{cluster.archive}-to", timeline=timeline))


def test_latest_after_two_restores_is_the_cluster_that_runs(production: Cluster, tmp_path: Path) -> None:
    """Bug: the first moment was wrong, and somebody restored further back. `latest` was refused from then on,
    and the daily check with it."""
    first = restored(production, 4)
    second = restored(replace(production, root=f"{tmp_path}/again"), 2)
    assert [number_of(one) for one in (production, first, second)] == [1, 2, 3]
    assert recover(LATEST, production, f"{tmp_path}/r") == second.rows
    found = survey(DISK, Source(production.archive, ""), bodies=True)
    assert found.unreachable == []
    assert found.latest == second.manifest.history
    assert [str(one.timeline) for one in found.lineages] == [own(production), own(first), own(second)]
    assert set(found.recoverable) == {own(production), own(first), own(second)}
    for cluster in (production, first, second):
        assert (
            recover(LATEST, production, f"{tmp_path}/{own(cluster)}", timeline=own(cluster)) == cluster.rows
        )


def test_a_time_that_an_earlier_restore_has_undone(production: Cluster, tmp_path: Path) -> None:
    """Restored to 10:30 at 11:40, and 11:00 would have been right. The cluster had those rows at 11:00."""
    asked = production.frames[4]
    child = restored(production, 2)
    found = plan(production, by_time(asked.time_ns))
    assert found.path.origin == (production.manifest.history.timeline, asked.last)
    (note,) = found.notes
    assert "this is the state that the restore of 2023-11-14T23:13:20.000Z left" in note
    assert recover(by_time(asked.time_ns), production, f"{tmp_path}/r") == production.rows_at(asked.last)
    before = plan(production, by_time(production.frames[1].time_ns))
    assert before.path.origin[1] == 2 and not before.notes, "no restore has undone it"
    assert plan(production, by_time(asked.time_ns), own(child)).path.origin[1] == 2
    after = plan(production, by_time(child.archived_end.time_ns))
    assert after.path.cut.index == child.log.last.index
    assert any(f"--timeline {own(production)}" in note for note in after.notes), "it leaves later rows out"


def test_an_index_or_a_name_that_a_restore_has_left_is_taken_only_from_a_named_timeline(
    production: Cluster,
) -> None:
    restored(production, 2)
    for target in (parse_target(until_index=4), parse_target(until_name="here")):
        with pytest.raises((BadInput, BeyondArchive)) as refused:
            plan(production, target)
        assert f"--timeline {own(production)}" in refused.value.remedy
        assert (
            plan(production, target, own(production)).path.origin[0] == production.manifest.history.timeline
        )


def test_a_trial_that_archived_into_the_repository_of_the_cluster(
    production: Cluster, tmp_path: Path
) -> None:
    """Bug: somebody restored a copy beside the cluster and started it for a look. `latest` followed the copy,
    and left out all that the cluster wrote since, with exit code 0 (pgbackrest#1616)."""
    trial = restored(production, 2, f"{tmp_path}/trial")
    assert plan(production, LATEST).path.origin[0] == trial.manifest.history.timeline
    production.wall_ns += 24 * HOUR
    production.seal()
    assert plan(production, LATEST).path.origin[0] == trial.manifest.history.timeline, "a marker is no data"
    production.put("since", 1)
    last = production.put("since", 2)
    production.seal("nightly")
    for target in (LATEST, by_time(last.time_ns), parse_target(until_name="nightly")):
        with pytest.raises(WrongHistory, match="may mean either of 2 timelines") as refused:
            plan(production, target)
        for cluster, made, rows in ((production, "22:13:20", "2 rows"), (trial, "23:13:20", "1 row")):
            summary = f"{own(cluster)}, created 2023-11-14T{made}.000000000Z, {rows} since"
            assert summary in refused.value.message
        choices = {f"--timeline {own(cluster)}" for cluster in (production, trial)}
        assert set(re.findall(r"--timeline [\w-]+", refused.value.remedy)) == choices
    found = survey(DISK, Source(production.archive, ""))
    assert found.latest is None
    assert [error.exit_code for error in found.unreachable] == [6]
    assert recover(LATEST, production, f"{tmp_path}/r", timeline=own(production)) == production.rows
    assert plan(production, by_time(production.frames[5].time_ns)).path.origin[1] == 6, "before the trial"
    production.write_special(Ended(trial.manifest.history.timeline, "a test"))
    production.seal()
    assert plan(production, LATEST).path.origin[0] == trial.manifest.history.timeline, "it gave way"


def test_a_running_cluster_always_means_its_own_timeline(production: Cluster, tmp_path: Path) -> None:
    """A copy archived into its place. What the cluster means needs no --timeline, and the plan says what to
    type when the cluster is stopped."""
    restored(production, 2, f"{tmp_path}/trial")
    production.wall_ns += 24 * HOUR
    last = production.put("since", 1)
    production.seal()
    for target in (LATEST, by_time(last.time_ns)):
        wanted = request(target, production, f"{tmp_path}/r", running=Running(own(production)))
        found = plan_restore(make_env(DISK), wanted)
        assert found.path.cut.history == production.manifest.history
        assert found.path.cut.index >= last.last
        (note,) = found.notes
        assert f"add --timeline {own(production)}" in note
    found = survey(DISK, Source(production.archive, ""), running=Running(own(production)))
    assert found.latest == production.manifest.history
    assert found.unreachable == []


def test_the_highest_timeline_that_ended_is_not_the_latest(production: Cluster, tmp_path: Path) -> None:
    """A copy gave way to the cluster that had run on. A time while both were there is not clear."""
    trial = restored(production, 2, f"{tmp_path}/trial")
    both = production.wall_ns = trial.now_ns + HOUR
    production.put("since", 1)
    production.seal()
    trial.wall_ns = both + HOUR
    trial.write_special(Ended(production.manifest.history.timeline, "a test"))
    trial.seal()
    assert plan(production, LATEST).path.origin[0] == production.manifest.history.timeline
    with pytest.raises(WrongHistory):
        plan(production, by_time(production.archived_end.time_ns))
    production.wall_ns = trial.now_ns + HOUR
    last = production.put("later", 1)
    production.seal()
    assert plan(production, by_time(last.time_ns)).path.cut.index == last.last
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
    """No older timeline stands in for it."""
    child = restored(production, 4)
    moment = child.archived_end.time_ns
    child.put("more", 1)
    child.seal()
    next(path for path in segment_files(production.archive) if path.name.startswith("00000002")).unlink()
    for target in (LATEST, by_time(moment)):
        with pytest.raises(ArchiveGap, match=f"timeline {own(child)}"):
            plan(production, target)


def test_a_restore_gives_its_timeline_a_number_above_all_that_it_can_see(
    production: Cluster, tmp_path: Path
) -> None:
    """Bug: two restores of one timeline got the same number, and the same indexes for other rows."""
    answers = {}
    for number, host in ((7, "h2:7878"), (5, "h3:7878")):
        old = production.manifest.history
        peer = old.child(old.records[0]._replace(timeline=Timeline(number, 1), parent=old.timeline))
        answers[host] = {
            "cluster_id": old.cluster_id,
            "serves": False,
            "history": history_format.encode(peer),
        }
    peers = {"n2": "h2:7878", "n3": "h3:7878", "n4": "h4:7878"}
    wanted = request(parse_target(until_index=4), production, peers=peers)
    assert run_restore(wanted, Peers(answers)).restored.timeline.counter == 8  # type: ignore[arg-type]
    old_id = swap.set_aside(DISK, production.paths, "test", production.now_ns)
    assert old_id
    again = run_restore(request(parse_target(until_index=2), production)).restored
    assert again.timeline.counter == 9, "the one in aside/ was 8"
    to = request(parse_target(until_index=2), production, f"{tmp_path}/r").replace(data_dir=production.root)
    third = run_restore(to).restored
    assert third.timeline.counter == 10
    assert third.base_index > again.base_index


def test_the_restores_of_the_first_release_are_in_the_order_of_their_times(production: Cluster) -> None:
    """It counted from the parent on: here a restore, a restore of that one, and then one from the first
    timeline again."""
    first = production.manifest.history
    catalog = Catalog(DISK, production.archive)
    made_ns = production.now_ns

    def child(parent: History, after_ns: int, random: int) -> History:
        timeline = Timeline(parent.timeline.counter + 1, random)
        record = HistoryRecord(timeline, parent.timeline, 3, T0, 10**9, 5, made_ns + after_ns, "a test")
        catalog.add_history(parent.child(record))
        return parent.child(record)

    second = child(first, 1, 9)
    third = child(second, 2, 5)
    newest = child(first, 3, 1)
    assert lineage_of(catalog, LATEST).history == newest
    for after_ns, history in enumerate((first, second, third, newest)):
        assert lineage_of(catalog, by_time(made_ns + after_ns)).history == history
