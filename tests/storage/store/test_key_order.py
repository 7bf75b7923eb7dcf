"""Scans share the sorted keys of a memtable: each view sees its own rows, and a short scan is cheap."""

import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from neumann.env.disk import RealDisk
from neumann.format.ids import LogPoint
from neumann.storage.store.store import LsmTree
from tests.support.rows import live, manifest_of


@pytest.fixture
def store(tmp_path):
    return LsmTree.open(RealDisk(), str(tmp_path), manifest_of(), 0)


def check_scans(view, model, seed):
    rng, rows = random.Random(seed), live(model)
    for reverse in (False, True):
        start, stop = rng.choice(["", *model]), rng.choice([None, *model])
        limit = rng.choice([None, 1, 10, 100])
        expected = [row for row in rows if start <= row[0] and (stop is None or row[0] < stop)]
        assert view.scan(start, stop, limit, reverse) == expected[:: -1 if reverse else 1][:limit]
    assert view.scan() == rows


@pytest.mark.integration
@pytest.mark.parametrize("threads", [1, 3])
def test_old_and_new_views_against_a_dictionary(store, threads):
    rng, model, views, checks = random.Random(threads), {}, [], []
    with ThreadPoolExecutor(threads) as pool:
        for step in range(1, 80):
            for _ in range(rng.choice([0, 1, 2, 5, 100])):
                key = f"t\0{rng.choice([rng.randrange(300), 1000 * step + rng.randrange(200)]):05d}"
                model[key] = store.active.rows[key] = (rng.choice([None, b"a", b"b"]), step, step)
            if step % 30 == 0:
                store.freeze(LogPoint(step, 1, step), step)
            views.append((store.view(), dict(model)))
            for view, then in rng.choices([views[-1], rng.choice(views)], k=2):
                checks.append(pool.submit(check_scans, view, then, step))
    for check in checks:
        check.result()


class Key(str):
    """Counts how often any key is compared or looked up."""

    uses = 0

    def _counted(method):
        def count(*arguments):
            Key.uses += 1
            return method(*arguments)

        return count

    __lt__, __le__, __gt__, __ge__, __hash__ = map(
        _counted, (str.__lt__, str.__le__, str.__gt__, str.__ge__, str.__hash__)
    )


@pytest.mark.parametrize("reverse", [False, True])
def test_a_short_scan_does_not_visit_all_recent_rows(store, reverse):
    def put(number):
        store.active.rows[Key(f"t\0{number * 2654435761 % 2**32:08x}")] = (b"v", number, number)

    for number in range(5000):
        put(number)
    store.view().scan(limit=1)
    for number in range(5000, 5010):
        put(number)
        if number == 5005:
            store.freeze(LogPoint(number, 1, number), number)
        view, Key.uses = store.view(), 0
        assert len(view.scan("t\0", "t\1", 10, reverse)) == 10
        assert 0 < Key.uses < 500
