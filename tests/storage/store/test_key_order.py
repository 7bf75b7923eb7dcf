"""Scans share the sorted keys of a memtable. Each view still sees its own rows, and a short scan is cheap.

The memtable (`store.active`) holds recent writes, and a view is the store's state at one moment. A row's
address is "table NUL key", and its version is (value, revision, time), with None as a deleted value.
"""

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
    """Assert that a random scan in each direction, and a full scan, agree with the dictionary `model`."""
    rng = random.Random(seed)
    rows = live(model)
    for reverse in (False, True):
        start, stop = rng.choice(["", *model]), rng.choice([None, *model])
        limit = rng.choice([None, 1, 10, 100])
        expected = [(key, version) for key, version in rows if start <= key and (stop is None or key < stop)]
        if reverse:
            expected.reverse()
        assert view.scan(start, stop, limit, reverse) == expected[:limit]
    assert view.scan() == rows


@pytest.mark.integration
@pytest.mark.parametrize("threads", [1, 3])
def test_old_and_new_views_against_a_dictionary(store, threads):
    rng = random.Random(threads)
    model = {}
    views = []
    checks = []

    with ThreadPoolExecutor(threads) as pool:
        for step in range(1, 80):
            # Write or delete rows, either among 300 recurring keys or after all earlier ones.
            for _ in range(rng.choice([0, 1, 2, 5, 100])):
                number = rng.choice([rng.randrange(300), 1000 * step + rng.randrange(200)])
                key = f"t\0{number:05d}"
                model[key] = store.active.rows[key] = (rng.choice([None, b"a", b"b"]), step, step)
            if step % 30 == 0:
                store.freeze(LogPoint(step, 1, step), step)

            # Other threads scan the newest view, or an older one, while the writes continue.
            views.append((store.view(), dict(model)))
            for view, model_then in rng.choices([views[-1], rng.choice(views)], k=2):
                checks.append(pool.submit(check_scans, view, model_then, step))

    for check in checks:
        check.result()


class CountingKey(str):
    """A string that counts in `uses` how often any such key is compared or hashed."""

    uses = 0

    def _counted(method):
        def count(*arguments):
            CountingKey.uses += 1
            return method(*arguments)

        return count

    __lt__, __le__, __gt__, __ge__, __hash__ = map(
        _counted, (str.__lt__, str.__le__, str.__gt__, str.__ge__, str.__hash__)
    )


@pytest.mark.parametrize("reverse", [False, True])
def test_a_short_scan_does_not_visit_all_recent_rows(store, reverse):
    def put(number):
        scattered = number * 2654435761 % 2**32  # Knuth's multiplicative hash
        store.active.rows[CountingKey(f"t\0{scattered:08x}")] = (b"v", number, number)

    # The first scan sorts 5,000 keys.
    for number in range(5000):
        put(number)
    store.view().scan(limit=1)

    # After each further put, and across a freeze, a scan of ten rows touches few of them.
    for number in range(5000, 5010):
        put(number)
        if number == 5005:
            store.freeze(LogPoint(number, 1, number), number)
        view = store.view()
        CountingKey.uses = 0
        assert len(view.scan("t\0", "t\1", 10, reverse)) == 10
        assert 0 < CountingKey.uses < 500
