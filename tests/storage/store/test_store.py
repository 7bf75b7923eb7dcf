"""The store (`LsmTree`) agrees with a dictionary: the newest version wins, and a view never changes.

Writes go to the active memtable, which is frozen and then flushed to a table file. A row's version is (value,
revision, time), with None as a deleted value. The `peek` methods never wait for the disk: they return the
right result, or else COLD or None. `live` gives a dictionary's undeleted rows in order.
"""

import random
from pathlib import Path
from unittest.mock import ANY

import pytest

from neumann.env.disk import RealDisk
from neumann.errors import Corrupt
from neumann.format import names
from neumann.format.ids import LogPoint
from neumann.format.table import Version
from neumann.node.replica.responses import as_version
from neumann.storage.store.memtable import FrozenMemtable
from neumann.storage.store.store import COLD, LsmTree
from neumann.storage.store.view import View
from tests.support.rows import HISTORY, Rows, in_order, live, manifest_of, some_rows
from tests.support.tables import write_table
from tests.support.tiers import in_integration

DISK = RealDisk()
NO_BYTE_LIMIT = 1 << 30


def flush(directory: str, store: LsmTree, frozen: FrozenMemtable) -> None:
    """Replace a frozen memtable with a table file, as a checkpoint does. Nothing is merged."""
    ref = write_table(DISK, directory, in_order(frozen.rows), 256)
    tables = (ref, *store.manifest.tables) if ref else store.manifest.tables
    store.adopt(manifest_of(*tables)._replace(point=frozen.point))


def check_lookups(store: LsmTree, view: View, model: Rows, rng: random.Random) -> None:
    """Assert that single rows, present or not, and all rows together are read as the model has them."""
    for bytes_max in (0, 100, NO_BYTE_LIMIT):
        rows = rng.choices([*model, "t\0none", "a", "zz"], k=rng.choice((2, 40)))
        assert store.get_some_later(rows, bytes_max)() == store.get_some(rows, bytes_max)

    for row in rng.choices([*model, "t\0none", "a", "zz"], k=20):
        expected = model.get(row)
        assert store.peek(row) in (expected, COLD)
        assert store.peek_some([row], NO_BYTE_LIMIT) in (None, ([as_version(expected)], ANY))
        assert store.get(row) == view.get(row) == expected
        assert store.peek(row) == expected, "what was read is cached"

    all_rows = [*model, "t\0none"]
    versions = store.get_some(all_rows, NO_BYTE_LIMIT)
    assert versions == [as_version(model.get(row)) for row in all_rows]
    is_cold = COLD in map(store.peek, all_rows)
    size = sum(len(value) for value, _, _ in filter(None, versions))
    assert store.peek_some(all_rows, NO_BYTE_LIMIT) == (None if is_cold else (versions, size))


def check_scans(store: LsmTree, view: View, model: Rows, rng: random.Random) -> None:
    """Assert that scans and counts between random bounds agree with the model."""
    assert view.scan() == live(model)
    bounds = ["", *rng.choices([*model, "a", "t\0", "zz"], k=3)]
    for start in bounds:
        for stop in [*bounds, None]:
            expected_rows = [
                (row, version)
                for row, version in live(model)
                if start <= row and (stop is None or row < stop)
            ]
            limit = rng.choice([None, 0, 1, 5, 2000])
            assert view.scan(start, stop, limit) == expected_rows[:limit]
            assert view.scan(start, stop, limit, reverse=True) == expected_rows[::-1][:limit]
            if stop is not None and limit is not None:
                for reverse in (False, True):
                    peeked = store.peek_scan(start, stop, limit, reverse, 1 << 20)
                    assert peeked in (None, view.scan(start, stop, limit, reverse))
            assert view.count(start, stop) == len(expected_rows)


@pytest.mark.parametrize("seed", [*range(2), *in_integration(range(2, 6))])
def test_reads_against_a_dictionary(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    store = LsmTree.open(DISK, str(tmp_path), manifest_of(), 1 << 20)
    model: Rows = {}
    frozen_memtables: list[FrozenMemtable] = []
    old_views: list[tuple[View, Rows]] = []
    revision = 0

    for step in range(60):
        rows = some_rows(rng, rng.randrange(12), revision)
        revision += len(rows) + 1
        store.active.rows.update(rows)
        model.update(rows)

        # Sometimes freeze, flush, or keep a view for later.
        if rng.random() < 0.4:
            frozen_memtables.append(store.freeze(LogPoint(revision, 1, revision), revision))
            assert not store.active.rows
            assert store.backlog == len(frozen_memtables)
        if frozen_memtables and rng.random() < 0.6:
            flush(str(tmp_path), store, frozen_memtables.pop(0))
            assert store.backlog == len(frozen_memtables)
        if rng.random() < 0.1:
            old_views.append((store.view(), dict(model)))
        if step % 10 == 9:
            view = store.view()
            check_lookups(store, view, model, rng)
            check_scans(store, view, model, rng)

    for name in tmp_path.iterdir():
        name.unlink()
    for view, model_then in old_views:
        assert view.scan() == live(model_then), "a view does not change, even when its files are gone"


def test_the_content_digest_does_not_depend_on_files(tmp_path: Path) -> None:
    rng = random.Random(7)
    model: Rows = {}
    store = LsmTree.open(DISK, str(tmp_path), manifest_of(), 0)
    for index in range(1, 6):
        rows = some_rows(rng, 30, 100 * index)
        model.update(rows)
        store.active.rows.update(rows)
        flush(str(tmp_path), store, store.freeze(LogPoint(index, 1, index), index))

    # The same rows in memory, without tombstones and times, have the same digest.
    without_times: Rows = {
        row: (value, revision, 0) for row, (value, revision, _) in model.items() if value is not None
    }
    in_memory = View(without_times, (), ())
    assert store.view().content_digest() == in_memory.content_digest()

    # Another revision, another value or a deletion of one row changes it.
    row, (value, revision, _) = next(iter(without_times.items()))
    changes: list[Version] = [(value, revision + 1, 0), (b"\x00", revision, 0), (None, 0, 0)]
    for change in changes:
        other = View(without_times | {row: change}, (), ())
        assert other.content_digest() != in_memory.content_digest()


def test_the_content_digest_is_frozen() -> None:
    """Users compare the digest across releases, for example that of a restore with that of its source."""
    view = View({"t\0a": (b"\x01", 5, 9), "t\0b": (None, 6, 9), "u\0é": (b"\xa1x", 7, 9)}, (), ())
    assert view.content_digest().hex() == "e07b65583f2c6da29d528be596effb9c308c3158bfed18bea12b59c2121f48e9"


def test_a_missing_table_is_named(tmp_path: Path) -> None:
    ref = write_table(DISK, str(tmp_path), in_order(some_rows(random.Random(1), 5)), 256)
    assert ref is not None
    (tmp_path / names.table_name(ref.digest)).unlink()

    with pytest.raises(Corrupt, match=ref.name) as refused:
        LsmTree.open(DISK, str(tmp_path), manifest_of(ref, index=5), 0)
    assert refused.value.detail == {"path": str(tmp_path / names.table_name(ref.digest))}


def test_collect_leaves_what_somebody_needs(tmp_path: Path) -> None:
    refs = []
    for seed in range(3):
        ref = write_table(DISK, str(tmp_path), in_order(some_rows(random.Random(seed), 5)), 256)
        assert ref is not None
        refs.append(ref)
    (tmp_path / "other").touch()
    store = LsmTree.open(DISK, str(tmp_path), manifest_of(refs[0], index=5), 0)

    # The manifest needs the first file, and the caller keeps the second.
    in_manifest, kept, unused = (names.table_name(ref.digest) for ref in refs)
    assert store.collect({refs[1].digest}) == [unused]
    assert {path.name for path in tmp_path.iterdir()} == {in_manifest, kept, "other"}


def test_a_new_store_begins_after_its_manifest(tmp_path: Path) -> None:
    store = LsmTree.open(DISK, str(tmp_path), manifest_of(), 0)
    assert store.active.first == HISTORY.base
    assert store.backlog == 0
    assert store.tables == ()
