"""Which tables are merged: it depends only on the manifest; tables stay few, and no merge is too large."""

from __future__ import annotations

import random
from statistics import mean

import pytest

from neumann.format.ids import LogPoint
from neumann.format.manifest import Compaction, Manifest, TableRef
from neumann.format.special import Marker, Pause
from neumann.storage.machine.state import MachineState
from neumann.storage.store.compaction import (
    FAN,
    INPUTS_MAX,
    PURGE_BYTES_PER_TOMBSTONE,
    PURGE_LEVEL,
    TIER_BYTES_MIN,
    choose,
    drops_tombstones,
    inputs_of,
    install,
    is_optional,
    next_manifest,
)
from tests.support.rows import manifest_of

SMALL, MIDDLE, LARGE = 1000, TIER_BYTES_MIN * 2, TIER_BYTES_MIN * FAN * 2


def table(number: int, raw_bytes: int) -> TableRef:
    return TableRef(number.to_bytes(32, "big"), 1, 0, raw_bytes, "a", "b")


def tables(*sizes: int) -> Manifest:
    """A manifest with tables of these sizes, newest first."""
    return manifest_of(*(table(number, size) for number, size in enumerate(sizes)), index=9)


def chosen(manifest: Manifest) -> list[int]:
    compaction = choose(manifest)
    return [int.from_bytes(digest, "big") for digest in compaction.inputs] if compaction else []


@pytest.mark.parametrize(
    ("sizes", "inputs"),
    [
        ([], []),
        ([SMALL] * (FAN - 1), []),
        ([SMALL] * FAN, range(FAN)),
        ([SMALL] * (FAN + 3), range(FAN + 3)),
        ([SMALL] * (FAN - 1) + [LARGE], []),
        ([SMALL] * FAN + [LARGE], range(FAN)),
        ([LARGE] + [SMALL] * FAN, range(1, FAN + 1)),
        ([MIDDLE] * FAN + [LARGE], range(FAN)),
        ([SMALL, *([MIDDLE] * FAN), LARGE], range(FAN + 1)),
        ([MIDDLE, SMALL] * FAN, range(2 * FAN)),
        ([SMALL] * (INPUTS_MAX + 5), range(5, INPUTS_MAX + 5)),
    ],
)
def test_neighbours_of_one_tier_are_merged(sizes: list[int], inputs: range) -> None:
    assert chosen(tables(*sizes)) == list(inputs)


def test_nothing_is_chosen_while_one_is_in_flight_or_writes_are_paused() -> None:
    manifest = tables(*[SMALL] * FAN)
    in_flight = choose(manifest)
    assert in_flight is not None
    assert in_flight.chosen_index == 9
    assert choose(manifest._replace(compaction=in_flight)) is None
    assert choose(manifest._replace(pause=Pause("op", 0, ""))) is None


def test_tombstones_go_only_with_the_oldest_table() -> None:
    manifest = tables(*[SMALL] * FAN)
    assert drops_tombstones(manifest._replace(compaction=choose(manifest)))
    manifest = tables(*[SMALL] * FAN, LARGE)
    assert not drops_tombstones(manifest._replace(compaction=choose(manifest)))


def with_tombstones(*counts, level=PURGE_LEVEL, row_bytes=100):
    """A manifest with tables of (rows, tombstones among them), newest first."""
    refs = [
        table(number, rows * row_bytes)._replace(rows=rows, tombstones=tombstones)
        for number, (rows, tombstones) in enumerate(counts)
    ]
    return manifest_of(*refs, index=9)._replace(feature_level=level)


@pytest.mark.parametrize(
    ("counts", "inputs"),
    [
        ([], []),
        ([(100, 0), (300, 0)], []),
        ([(100, 99), (400, 0)], []),
        ([(100, 100), (400, 0)], [0, 1]),
        ([(1, 1)], [0]),
        ([(10, 10)] * (INPUTS_MAX + 5), range(5, INPUTS_MAX + 5)),
    ],
)
def test_all_tables_are_merged_once_a_fifth_of_their_rows_are_tombstones(counts, inputs):
    manifest = with_tombstones(*counts)
    assert chosen(manifest) == list(inputs)
    if inputs:
        assert drops_tombstones(manifest._replace(compaction=choose(manifest)))


def test_tombstones_trigger_no_merge_while_a_member_may_run_an_older_release():
    assert chosen(with_tombstones((100, 100), (100, 0), level=PURGE_LEVEL - 1)) == []


def test_few_tombstones_do_not_rewrite_many_bytes():
    assert chosen(with_tombstones((9, 9), (9, 0), row_bytes=PURGE_BYTES_PER_TOMBSTONE // 2)) == [0, 1]
    assert chosen(with_tombstones((9, 9), (9, 0), row_bytes=PURGE_BYTES_PER_TOMBSTONE)) == []


def test_install_puts_the_output_in_the_inputs_place() -> None:
    a, b, c, d, merged = (table(number, SMALL) for number in range(5))
    compaction = Compaction(1, (b.digest, c.digest), 1)
    assert install((a, b, c, d), compaction, merged) == (a, merged, d)
    assert install((a, b, c), compaction, None) == (a,)


def snapshot_at(before: Manifest, marker: Marker, flushed: TableRef | None) -> Manifest:
    state = MachineState.from_manifest(before)
    state.applied = LogPoint(before.point.index + 1, 1, 5)
    return next_manifest(before, state, marker, flushed, MERGED)


MERGED, FLUSHED = table(98, SMALL), table(99, SMALL)


def test_only_the_marker_that_names_it_installs_a_compaction() -> None:
    before = tables(*[SMALL] * FAN)
    in_flight = choose(before)
    before = before._replace(compaction=in_flight)
    for named in (0, 8, 12345):
        after = snapshot_at(before, Marker(snapshot=True, compaction=named), FLUSHED)
        assert after.tables == (FLUSHED, *before.tables)
        assert after.compaction == in_flight
    after = snapshot_at(before, Marker(snapshot=True, compaction=9), FLUSHED)
    assert after.tables == (FLUSHED, MERGED)
    assert after.compaction is None


def test_a_snapshot_of_nothing_new_still_has_its_own_point() -> None:
    before = tables(SMALL)
    after = snapshot_at(before, Marker(snapshot=True, compaction=9), None)
    assert after == before._replace(point=LogPoint(10, 1, 5))


def test_the_next_compaction_is_chosen_by_the_snapshot_that_makes_it_due() -> None:
    after = snapshot_at(tables(*[SMALL] * (FAN - 1)), Marker(snapshot=True), FLUSHED)
    assert after.compaction is not None
    assert after.compaction.chosen_index == after.point.index
    assert after.compaction.inputs == tuple(t.digest for t in after.tables)


def test_tables_stay_few_and_rows_are_rewritten_seldom() -> None:
    """2,000 flushes, with merges that take as long as their size. This is why there are tiers."""
    rng = random.Random(1)
    manifest = manifest_of(index=1)
    rewritten = written = number = tables_max = 0
    due = 0
    for index in range(2, 2_000):
        number += 1
        size = rng.choice([1, 2, 2, 3]) * 500_000
        written += size
        manifest = manifest._replace(
            point=manifest.point._replace(index=index), tables=(table(number, size), *manifest.tables)
        )
        compaction = manifest.compaction
        if compaction is not None and index >= due:
            number += 1
            merged = sum(t.raw_bytes for t in manifest.tables if t.digest in compaction.inputs)
            rewritten += merged
            placed = install(manifest.tables, compaction, table(number, merged))
            manifest = manifest._replace(tables=placed, compaction=None)
        if manifest.compaction is None and (compaction := choose(manifest)):
            size = sum(t.raw_bytes for t in manifest.tables if t.digest in compaction.inputs)
            due = index + 1 + size // 20_000_000
            manifest = manifest._replace(compaction=compaction)
        tables_max = max(tables_max, len(manifest.tables))
    assert tables_max <= INPUTS_MAX
    assert rewritten <= 4 * written


def test_the_bytes_merged_for_a_job_of_a_queue_at_most_double_with_ten_times_the_jobs():
    """Each job leaves a row of 100 bytes and a tombstone of 30. A snapshot follows every 3,333 jobs."""
    manifest, jobs, merged_bytes, per_job = with_tombstones(), 3333, 0, []

    def of(number, rows, tombstones):
        return table(number, rows * 100 + tombstones * 30)._replace(
            rows=rows + tombstones, tombstones=tombstones
        )

    for snapshot in range(1, 351):
        placed = manifest.tables
        if compaction := manifest.compaction:
            inputs = [ref for ref in placed if ref.digest in compaction.inputs]
            rows, tombstones = sum(ref.rows for ref in inputs), sum(ref.tombstones for ref in inputs)
            output = of(2 * snapshot, rows - tombstones, 0 if drops_tombstones(manifest) else tombstones)
            merged_bytes += output.raw_bytes
            placed = install(placed, compaction, output)
        manifest = manifest._replace(tables=(of(2 * snapshot + 1, jobs, jobs), *placed), compaction=None)
        manifest = manifest._replace(compaction=choose(manifest))
        per_job.append(merged_bytes / (snapshot * jobs))
    # The figure jumps at each full merge, so compare means around 100,000 jobs and 1,000,000.
    assert mean(per_job[250:350]) <= 2 * mean(per_job[25:35])


def test_from_level_4_a_marker_that_names_itself_chooses_all_tables() -> None:
    order = Marker(snapshot=True, compaction=10)
    before = tables(SMALL, LARGE)._replace(feature_level=4)
    after = snapshot_at(before, order, FLUSHED)
    assert inputs_of(after) == [FLUSHED, *before.tables]
    assert is_optional(after)
    many = tables(*[SMALL] * (INPUTS_MAX + 1))._replace(feature_level=4)
    assert inputs_of(snapshot_at(many, order, None)) == list(many.tables)
    assert not is_optional(many._replace(compaction=choose(many)))
    for unaffected in (
        before._replace(feature_level=3),
        before._replace(pause=Pause("n1", 1, "")),
        many._replace(compaction=choose(many)),
    ):
        assert snapshot_at(unaffected, order, FLUSHED).compaction == unaffected.compaction
