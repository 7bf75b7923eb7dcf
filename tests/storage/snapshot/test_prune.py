"""Which published snapshots are kept: the rules, and that the newest one always stays."""

from __future__ import annotations

import random

from neumann.format.names import Paths, parse_table, table_name
from neumann.storage.snapshot.prune import Ages, Policy, choose, expendable, prune
from neumann.storage.snapshot.publish import Published, list_published, publish
from tests.campaigns.sim.disk import SimDisk
from tests.storage.snapshot.published import snapshot

SECOND = 1_000_000_000
HOUR = 3600 * SECOND
DAY = 24 * HOUR
NOW = 1000 * DAY
DEFAULT = Policy()


def published(index: int, age_ns: int, complete: bool = True, asked: bool = False) -> Published:
    return Published(f"{index}-1", index, 1, NOW - age_ns, "/x", 0, complete, asked, None)


def gone(
    snapshots: list[Published], policy: Policy = DEFAULT, asked: frozenset[str] = frozenset()
) -> list[str]:
    return choose(snapshots, policy, {one.id: NOW - one.time_ns for one in snapshots}, asked)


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
        assert ("1-1" not in gone([published(1, age), *others], policy, frozenset({"1-1"}))) is stays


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
    assert prune(disk, paths, Policy(1, 0, 0), Ages(NOW, 5), 5) == ["10-1", "20-1"]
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


def _expendable(disk: SimDisk, paths: Paths, policy: Policy, *in_use: str) -> dict[str, int]:
    return dict(expendable(disk, paths, policy, Ages(NOW, 5), 5, in_use))


def test_only_the_hourly_rule_yields_to_a_full_disk() -> None:
    disk, paths = SimDisk(), Paths("/n1")
    _hourly(disk, paths, range(1, 9), requested=2)
    assert list(_expendable(disk, paths, DEFAULT, "3-1")) == ["1-1", "4-1", "5-1"]
    assert list(_expendable(disk, paths, Policy(keep_age_min_s=4.5 * 3600))) == ["1-1", "3-1"]
    assert list(_expendable(disk, paths, Policy(keep_newest=8))) == []


def test_snapshots_whose_files_have_other_links_are_not_dropped_in_vain() -> None:
    disk, paths = SimDisk(), Paths("/n1")
    _hourly(disk, paths, range(1, 7))
    disk.make_dirs("/backups")

    def link_tables(snapshot_id: str, target: str) -> None:
        for name in filter(parse_table, disk.list(f"{paths.snapshots}/{snapshot_id}")):
            disk.link(f"{paths.snapshots}/{snapshot_id}/{name}", f"{target}/{name}")

    before = _expendable(disk, paths, DEFAULT)
    link_tables("1-1", f"{paths.snapshots}/2-1")
    link_tables("3-1", paths.store)
    assert _expendable(disk, paths, DEFAULT) == {"1-1": 0, "2-1": before["1-1"] + before["2-1"]}
    link_tables("2-1", "/backups")
    assert _expendable(disk, paths, DEFAULT) == {}
