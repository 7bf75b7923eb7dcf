"""Which published snapshots are kept: the rules, and that the newest one always stays."""

from __future__ import annotations

import random

import pytest

from neumann.format.names import Paths, parse_table, table_name
from neumann.format.special import Pause
from neumann.storage.snapshot.prune import Ages, Policy, TableSizes, choose, prune, spare
from neumann.storage.snapshot.publish import Published, list_published, publish
from tests.sim.disk import SimDisk
from tests.storage.snapshot.published import snapshot

SECOND = 1_000_000_000
HOUR = 3600 * SECOND
DAY = 24 * HOUR
MIB = 2**20
NOW = 1000 * DAY
DEFAULT = Policy()


def published(index: int, age_ns: int, complete: bool = True, asked: bool = False) -> Published:
    return Published(f"{index}-1", index, 1, NOW - age_ns, "/x", 0, complete, asked, None)


def gone(snapshots: list[Published], policy: Policy = DEFAULT, sizes: TableSizes | None = None) -> list[str]:
    sizes = sizes or TableSizes({}, {one.id: {} for one in snapshots})
    return choose(snapshots, policy, {one.id: NOW - one.time_ns for one in snapshots}, sizes)


@pytest.mark.parametrize(
    ("file_mib", "ratio_max", "files", "kept_hours"),
    [
        pytest.param(100, 2, "s a b c d y", [0, 1, 2, 5], id="twice the table files"),
        pytest.param(100, 1.5, "s a b c d y", [0, 1, 5], id="another ratio"),
        pytest.param(100, 0, "s a b c d y", [0, 1, 2, 3, 4, 5], id="no limit"),
        pytest.param(10, 2, "s a b c d y", [0, 1, 2, 3, 5], id="at least 32 MiB"),
        pytest.param(100, 2, "s ab ab a c y", [0, 1, 2, 3, 5], id="a file counts once"),
        pytest.param(100, 2, "n sa sb sc s y", [0, 1, 2, 4, 5], id="the store's files are free"),
        pytest.param(100, 2, "s ya yb yc y y", [0, 1, 2, 4, 5], id="a daily snapshot's files are free"),
        pytest.param(100, 2, "s abc d e f wxyz", [0, 2, 3, 5], id="only a daily one may exceed the budget"),
    ],
)
def test_hourly_snapshots_have_a_budget(
    file_mib: int, ratio_max: float, files: str, kept_hours: list[int]
) -> None:
    """Each word of `files` is a snapshot, an hour older than the one before it, and each letter a file.
    The store has the file s. The last snapshot is yesterday's."""
    snapshots = [published(9 - hour, (20 + hour) * HOUR) for hour in range(6)]
    sizes = TableSizes(
        {"s": file_mib * MIB},
        {
            one.id: dict.fromkeys(word, file_mib * MIB)
            for one, word in zip(snapshots, files.split(), strict=True)
        },
    )
    removed = gone(snapshots, Policy(1, 7, 0, ratio_max), sizes)
    assert [hour for hour, one in enumerate(snapshots) if one.id not in removed] == kept_hours


@pytest.mark.parametrize(
    ("archived_index", "ratio_max", "kept"),
    [
        pytest.param(0, 2, [9, 8, 7, 6, 5, 4], id="hard links are free without an archive"),
        pytest.param(9, 2, [9, 8, 7, 4], id="two copies beside the daily ones"),
        pytest.param(7, 2, [9, 8, 7, 6, 4], id="the archive lags"),
        pytest.param(9, 0.5, [9, 4], id="the daily ones stay"),
        pytest.param(9, 0, [9, 8, 7, 6, 5, 4], id="no limit"),
    ],
)
def test_an_archived_hour_counts_with_its_whole_size(
    archived_index: int, ratio_max: float, kept: list[int]
) -> None:
    """Bug: a quiet store kept 168 hourly snapshots, and rsync without -H copied its rows for each."""
    snapshots = [published(9 - hour, (20 + hour) * HOUR) for hour in range(6)]
    files = {"s": 100 * MIB}
    sizes = TableSizes(files, {one.id: files for one in snapshots})
    removed = gone(snapshots, Policy(1, 7, 0, ratio_max, archived_index), sizes)
    assert [one.index for one in snapshots if one.id not in removed] == kept


def test_a_month_of_hourly_rewrites_leaves_one_snapshot_of_each_of_seven_days() -> None:
    """Bug: a store whose files were replaced every hour kept 168 copies of itself."""
    kept: list[Published] = []
    for hour in range(30 * 24 + 12):
        kept.append(published(hour, -hour * HOUR))
        files = {one.id: {one.id: 100 * MIB} for one in kept}
        ages = {one.id: (hour - one.index) * HOUR for one in kept}
        removed = choose(kept, DEFAULT, ages, TableSizes(files[kept[-1].id], files))
        kept = [one for one in kept if one.id not in removed]
    assert [one.index // 24 for one in kept] == [*range(23, 30), 30, 30, 30]


def test_the_young_the_newest_and_one_an_hour_stay() -> None:
    minutes = [published(10_000 - n, n * 60 * SECOND) for n in range(180)]
    kept = {p.id for p in minutes} - set(gone(minutes))
    assert {p.id for p in minutes[:15]} <= kept
    assert len(kept) == 15 + 2, "the two full hours before the current one have one each"


def test_old_ones_go_but_three() -> None:
    old = [published(n, 30 * DAY - n) for n in range(10)]
    assert gone(old) == [f"{n}-1" for n in range(7)]
    assert gone(old, Policy(keep_newest=0)) == [f"{n}-1" for n in range(9)]


def test_a_requested_one_stays_a_day() -> None:
    others = [published(100 + n, n) for n in range(3)]
    for age, stays in ((DAY - 1, True), (DAY, False)):
        policy = Policy(keep_hourly_days=0)
        assert ("1-1" not in gone([published(1, age, asked=True), *others], policy)) is stays


def test_a_clock_that_jumps_ages_no_snapshot() -> None:
    """Bug: a clock that was a year ahead for a moment made the next snapshot delete all but three."""
    before, ages = [published(n, (9 - n) * HOUR) for n in range(1, 10)], Ages(NOW, 100 * HOUR)
    ahead = published(10, -365 * DAY)
    assert ages.of([*before, ahead], 101 * HOUR) == {f"{n}-1": (10 - n) * HOUR for n in range(1, 11)}
    assert ages.of([before[-1], ahead], 103 * HOUR) == {"9-1": 3 * HOUR, "10-1": 2 * HOUR}


def test_an_incomplete_one_never_displaces_a_complete_one() -> None:
    snapshots = [published(9, 10 * DAY, complete=False), published(8, 10 * DAY + 1)]
    assert "8-1" not in gone(snapshots, Policy(keep_newest=1, keep_hourly_days=365))
    assert gone([published(9, 10 * DAY, complete=False)]) == []


@pytest.mark.integration
def test_random_policies_always_leave_the_newest_complete_one() -> None:
    """wal-g#230, #1152: keeping the last N deleted everything, or failed if there were fewer."""
    rng = random.Random(1)
    for _ in range(300):
        snapshots = [
            published(n, rng.randrange(20 * DAY), rng.random() < 0.7) for n in range(rng.randrange(1, 30))
        ]
        policy = Policy(rng.randrange(4), rng.randrange(9), rng.randrange(2000))
        left = [p for p in snapshots if p.id not in gone(snapshots, policy)]
        complete = [p for p in snapshots if p.complete]
        if complete:
            assert max(complete, key=lambda p: p.index) in left
        left_over = gone(left, policy)
        assert left_over == [], "pruning twice takes no more than pruning once"


def test_prune_removes_them_and_leaves_what_a_person_put_there() -> None:
    disk, paths = SimDisk(), Paths("/n1")
    for index in (10, 20, 30):
        publish(disk, paths, snapshot(disk, paths, index))
    for name in disk.list(f"{paths.snapshots}/10-1"):
        disk.link(f"{paths.snapshots}/10-1/{name}", f"{paths.snapshots}/{name}")
    assert prune(disk, paths, Policy(1, 0, 0), Ages(NOW, 5), 5, {}) == ["10-1", "20-1"]
    assert {p.id: p.path for p in list_published(disk, paths.snapshots)} == {
        "10-1": paths.snapshots,
        "30-1": f"{paths.snapshots}/30-1",
    }


def _hourly(disk: SimDisk, paths: Paths, indexes: range, requested: int = 0) -> None:
    """Publish a snapshot an hour, up to NOW. Each has table files of its own, which the store has dropped."""
    for index in indexes:
        manifest = snapshot(disk, paths, index)._replace(time_ns=NOW - (indexes[-1] - index) * HOUR)
        publish(disk, paths, manifest, asked=index == requested)
        for ref in manifest.tables:
            disk.unlink(f"{paths.store}/{table_name(ref.digest)}")


def _freed_by_hourly(disk: SimDisk, paths: Paths) -> list[int]:
    return [one.frees_bytes for one in spare(disk, paths, DEFAULT, Ages(NOW, 5), 5, ()) if not one.is_recent]


@pytest.mark.parametrize(
    ("policy", "recent"), [(DEFAULT, 2), (Policy(keep_age_min_s=4.5 * 3600), 4), (Policy(keep_newest=8), 5)]
)
def test_all_are_spare_but_the_newest_the_requested_and_those_in_use(policy: Policy, recent: int) -> None:
    disk, paths = SimDisk(), Paths("/n1")
    _hourly(disk, paths, range(1, 9), requested=2)
    listed = spare(disk, paths, policy, Ages(NOW, 5), 5, {"3-1"})
    assert [one.id for one in listed] == ["1-1", "4-1", "5-1", "6-1", "7-1"]
    assert [one.is_recent for one in listed] == [False] * (5 - recent) + [True] * recent


@pytest.mark.parametrize(("incomplete", "expected"), [(["3-1"], ["1-1", "3-1"]), (["1-1", "2-1", "3-1"], [])])
def test_the_newest_complete_one_is_never_spare(incomplete: list[str], expected: list[str]) -> None:
    """If none is complete, each may have the only copy of some rows."""
    disk, paths = SimDisk(), Paths("/n1")
    _hourly(disk, paths, range(1, 4))
    for snapshot_id in incomplete:
        directory = f"{paths.snapshots}/{snapshot_id}"
        disk.unlink(f"{directory}/{min(filter(parse_table, disk.list(directory)))}")
    assert sorted(one.id for one in spare(disk, paths, DEFAULT, Ages(NOW, 5), 5, ())) == expected


def test_a_file_is_freed_with_its_last_link() -> None:
    disk, paths = SimDisk(), Paths("/n1")
    _hourly(disk, paths, range(1, 7))
    disk.make_dirs("/backups")

    def link_tables(snapshot_id: str, target: str) -> None:
        for name in filter(parse_table, disk.list(f"{paths.snapshots}/{snapshot_id}")):
            disk.link(f"{paths.snapshots}/{snapshot_id}/{name}", f"{target}/{name}")

    first, second, _ = _freed_by_hourly(disk, paths)
    assert first
    assert second
    link_tables("1-1", f"{paths.snapshots}/2-1")
    link_tables("3-1", paths.store)
    assert _freed_by_hourly(disk, paths) == [0, first + second, 0]
    link_tables("2-1", "/backups")
    assert _freed_by_hourly(disk, paths) == [0, 0, 0]


@pytest.mark.parametrize(
    ("keep_age_min_s", "history", "stays"),
    [
        pytest.param(900, "a..", False, id="no request"),
        pytest.param(900, "aR.....", True, id="fifty minutes after a request"),
        pytest.param(900, "aR......", False, id="an hour after it"),
        pytest.param(900, "aR.R", False, id="the next request prunes"),
        pytest.param(900, "Ra..", False, id="a later snapshot is not held"),
        pytest.param(0, "aR.", False, id="without a minimum age"),
        pytest.param(900, "aRP...", True, id="a request during a pause"),
        pytest.param(900, "aP.P.P.", False, id="frequent pauses do not keep everything"),
    ],
)
def test_what_a_request_leaves_stays_for_an_hour(keep_age_min_s: float, history: str, stays: bool) -> None:
    """`history` has a snapshot every ten minutes. R is requested, P is requested during a pause, and the
    test follows a. A user has also copied a requested snapshot with a higher index into the directory."""
    disk, paths, ages = SimDisk(), Paths("/n1"), Ages(NOW, 0)
    publish(disk, paths, snapshot(disk, paths, 99)._replace(time_ns=NOW), asked=True)
    for index, kind in enumerate(history, 1):
        now_ns = index * 600 * SECOND
        pause = Pause(owner="cron", reason="", until_ns=0) if kind == "P" else None
        manifest = snapshot(disk, paths, index)._replace(time_ns=NOW + now_ns, pause=pause)
        publish(disk, paths, manifest, asked=kind in "RP")
        if pause is None:
            prune(disk, paths, Policy(3, 0, keep_age_min_s), ages, now_ns, {}, new_id=manifest.snapshot_id)
    assert disk.exists(f"{paths.snapshots}/{history.index('a') + 1}-1") is stays


def test_a_snapshot_that_cannot_be_renamed_is_removed_in_place() -> None:
    disk, paths = SimDisk(), Paths("/data")
    disk.unmovable = {publish(disk, paths, snapshot(disk, paths, index)) for index in (1, 2, 3)}
    disk.unlink(f"{paths.snapshots}/1-1/manifest")  # A crash has interrupted its removal.
    assert prune(disk, paths, Policy(1, 0, 0), Ages(NOW, 0), 0, {}) == ["1-1", "2-1"]
    assert disk.list(paths.snapshots) == ["3-1", "latest"]
