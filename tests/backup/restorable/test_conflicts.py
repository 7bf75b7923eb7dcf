"""Which writes make `latest` ambiguous after restores that were meant to keep everything.

Each restore starts a new timeline, which is a branch of the history. Timelines conflict if one has writes
that the newest lacks, and no operator chose to discard them. `latest` is then refused with WrongHistory,
until one side is retired.

`Cluster` (tests/support/histories.py) writes the log and the snapshots of a cluster without running a node,
and knows the rows at each index. Its `seal()` ends a log segment and archives it. `timeline_of(cluster)` is
the id of its timeline.
"""

from pathlib import Path

import pytest

from neumann.backup.archive import timelines
from neumann.backup.archive.catalog import Catalog
from neumann.backup.archive.targets import LATEST, parse_target
from neumann.backup.restore.execute import execute_automatic, execute_plan
from neumann.backup.restore.membership import Membership, newest_membership
from neumann.errors import WrongHistory
from neumann.format import command, names
from neumann.format.frame import Kind
from neumann.format.ids import Configuration
from neumann.format.names import Paths
from neumann.format.special import Ended
from tests.backup.restore.restoring import DISK, recover, restore_options, timeline_of
from tests.support.histories import SECOND, T0, Cluster, make_env
from tests.support.restores import plan_restore

HOUR = 3600 * SECOND
EITHER_CLOCK_IS_FAST = pytest.mark.parametrize("hours", [(1, 9), (9, 1)])


@pytest.fixture
def first(tmp_path):
    """The cluster on the first timeline, with one write and a backup."""
    cluster = Cluster.fresh(DISK, str(tmp_path), 1)
    write(cluster)
    cluster.snapshot(f"{cluster.archive}-snapshots")
    return cluster


def write(cluster):
    """Write and archive a new row. Its timestamp is earlier than that of every restore."""
    cluster.put(f"{timeline_of(cluster)} {len(cluster.frames)}", 1)
    cluster.seal()


def restore(parent, name, target=LATEST, hour=1, **options):
    """Restore from the archive of `parent`, on a machine whose clock shows T0 plus `hour` hours.

    Returns a function that starts the restored cluster. Until then, the archive does not know the new
    timeline.
    """
    root = f"{parent.archive}-{name}"
    rows = dict(parent.rows)
    env = make_env(DISK, T0 + hour * HOUR)
    execute = execute_automatic if options.get("is_automatic") else execute_plan
    execute(env, plan_restore(env, restore_options(target, parent, root, **options)))

    def start():
        child = Cluster.restored(parent, root, rows)
        child.seal()
        return child

    return start


def restore_and_start(parent, name, *arguments, **options):
    start = restore(parent, name, *arguments, **options)
    return start()


def latest_timeline(cluster):
    """Return the id of the timeline that `latest` selects in the archive of this cluster."""
    return str(timelines.lineage_of(Catalog(DISK, cluster.archive), LATEST).timeline)


def conflict_details(cluster):
    """Assert that `latest` is refused as a conflict, and return the details of the error."""
    with pytest.raises(WrongHistory) as refused:
        latest_timeline(cluster)
    return refused.value.detail


def retire(cluster, timeline_ids):
    for timeline in Catalog(DISK, cluster.archive).histories:
        if str(timeline) in timeline_ids:
            Path(cluster.archive, names.retired_name(timeline)).touch()


@pytest.mark.parametrize("keeps_first", [False, True])
@pytest.mark.parametrize("is_automatic", [False, True])
def test_a_late_write_of_any_ancestor_conflicts_and_either_side_can_be_kept(
    first, tmp_path, is_automatic, keeps_first
):
    # After three restores in a row, a mere seal on the first timeline is no conflict.
    last = first
    for name in "abc":
        last = restore_and_start(last, name, is_automatic=is_automatic)
        write(last)
    first.seal()
    assert latest_timeline(first) == timeline_of(last)

    # A write is. The error says which timelines to retire in order to keep each side.
    write(first)
    kept = first if keeps_first else last
    retire(first, conflict_details(first)["retire"][timeline_of(kept)])
    assert recover(LATEST, first, f"{tmp_path}/result") == kept.rows


def test_a_fenced_parent_is_no_rival(first):
    child = restore_and_start(first, "child")
    write(first)
    first.write_special(Ended(child.manifest.history.timeline, "fenced"))
    first.seal()

    assert latest_timeline(first) == timeline_of(child)


def test_an_unreadable_file_beyond_the_fork_may_hold_a_write(first):
    child = restore_and_start(first, "child")
    write(first)
    max(Path(first.archive).glob("00000001-*.wal")).write_bytes(b"garbage")

    assert conflict_details(first)["timelines"] == [timeline_of(first), timeline_of(child)]


def test_a_restore_to_an_earlier_point_discards_the_branches_that_it_saw(first):
    point = parse_target(until_index=first.archived_end.last)
    write(first)
    write(restore_and_start(first, "abandoned"))
    chosen = restore_and_start(first, "chosen", point)
    successor = restore_and_start(chosen, "successor")

    assert latest_timeline(first) == timeline_of(successor)


@EITHER_CLOCK_IS_FAST
@pytest.mark.parametrize("writer_ranks_higher", [False, True])
def test_of_two_siblings_the_one_with_writes_is_latest_and_two_writers_conflict(
    first, hours, writer_ranks_higher
):
    starts = [restore(first, str(hour), hour=hour, is_automatic=True) for hour in hours]
    writer, other = sorted((start() for start in starts), key=timeline_of, reverse=writer_ranks_higher)

    assert latest_timeline(first) == max(timeline_of(writer), timeline_of(other))

    # One sibling writes. It is `latest`, and its membership counts, whichever id is higher.
    write(writer)
    assert latest_timeline(first) == timeline_of(writer)
    catalog = Catalog(DISK, first.archive)
    history = writer.manifest.history
    assert not timelines.competitors(catalog, history.timeline)
    assert timelines.current(catalog) == history
    idle = Membership.of(other.manifest)._replace(configuration=Configuration())
    snapshots = [Membership.of(writer.manifest), idle]
    paths = Paths(f"{first.root}-none")
    assert newest_membership(DISK, paths, history.cluster_id, snapshots, catalog).configuration.members

    # Both have written.
    write(other)
    assert str(timelines.current(Catalog(DISK, first.archive)).timeline) == max(
        timeline_of(writer), timeline_of(other)
    )
    assert set(conflict_details(first)["timelines"]) == {timeline_of(writer), timeline_of(other)}


@EITHER_CLOCK_IS_FAST
def test_a_restore_to_a_point_does_not_discard_a_sibling_that_it_never_saw(first, hours):
    start_chosen = restore(first, "chosen", parse_target(until_index=first.archived_end.last), hours[0])
    automatic = restore_and_start(first, "automatic", hour=hours[1], is_automatic=True)
    write(automatic)
    chosen = start_chosen()

    assert conflict_details(first)["timelines"] == [timeline_of(automatic), timeline_of(chosen)]


def test_the_deletion_of_an_expired_row_is_no_client_write(first):
    def delete_with_record_of_token(key):
        """Delete the row `key` and the expiry record of the row "token". Row expiry deletes such pairs."""
        rows = [(command.EXPIRY_TABLE, command.expiry_key("t", "token")), ("t", key)]
        batch = [(command.DELETE, *row, (command.REVISION, 1), None) for row in rows]
        first.write(Kind.DATA, [command.encode_batch(batch)])
        first.seal()

    child = restore_and_start(first, "child")

    delete_with_record_of_token("token")
    assert latest_timeline(first) == timeline_of(child)

    # The record is not that of the deleted row, so this batch counts as a client's write.
    delete_with_record_of_token("another row")
    delete_with_record_of_token("token")
    assert conflict_details(first)["timelines"] == [timeline_of(first), timeline_of(child)]


@pytest.mark.parametrize("idle_runs", [1, 2])
def test_idle_runs_do_not_yield_if_the_log_of_an_earlier_write_has_expired(first, idle_runs):
    start_late = restore(first, "late", hour=2, is_automatic=True)
    writer = last = restore_and_start(first, "writer", is_automatic=True)
    write(writer)
    for number in range(idle_runs):
        last = restore_and_start(last, f"idle{number}", is_automatic=True)

    # The log that shows the write expires.
    for segment in Catalog(DISK, first.archive).segments(writer.manifest.history.timeline):
        Path(segment.path).unlink()

    late = start_late()
    write(late)
    assert conflict_details(first)["timelines"] == [timeline_of(late), timeline_of(last)]
