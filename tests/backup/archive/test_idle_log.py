"""The walk back through an idle log downloads its segments concurrently, and no others."""

import contextlib
import threading

import pytest

from neumann.backends import prefetch
from neumann.backup.archive.catalog import Catalog
from neumann.backup.archive.timelines import ended_ns
from neumann.env.files import read_file
from neumann.format import special
from tests.support.histories import segment_files
from tests.support.months import Months, in_memory

IDLE = 20


@pytest.mark.parametrize("has_election", [False, True])
def test_idle_segments_are_prefetched_and_small_writes_are_not(tmp_path, monkeypatch, has_election):
    months = Months(tmp_path)
    months.pass_days(3)
    for number in range(IDLE):
        if has_election and number == IDLE // 2:  # This makes one idle segment larger.
            months.cluster.write_special(special.Noop())
        months.cluster.seal()
    _, repository = in_memory(months)
    reads = []

    def note_read(files, path):
        reads.append((path.rpartition("/")[2], threading.current_thread()))
        return read_file(files, path)

    monkeypatch.setattr(prefetch, "read_file", note_read)
    with contextlib.closing(prefetch.Prefetcher(repository.files, 8)) as prefetcher:
        catalog = Catalog(repository.files, f"{repository.location}/wal", prefetcher=prefetcher)
        for _ in range(2):
            assert ended_ns(catalog, months.cluster.manifest.history.timeline) is None
    needed = segment_files(months.cluster.archive)[-IDLE - 1 :]
    assert sorted(name for name, _ in reads) == [path.name for path in needed]
    assert sum(thread is threading.current_thread() for _, thread in reads) <= 6
