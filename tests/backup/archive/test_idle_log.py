"""`ended_ns` walks back through an idle log. It downloads those segments concurrently, and no older ones.

`ended_ns` returns when a timeline was fenced, or None. An idle segment has no client's write. `Months`
builds a repository with a few writes and a backup for each day.
"""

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

IDLE_SEGMENTS = 20


@pytest.mark.parametrize("has_election", [False, True])
def test_idle_segments_are_prefetched_and_small_writes_are_not(tmp_path, monkeypatch, has_election):
    # Three days of writes, followed by idle segments.
    months = Months(tmp_path)
    months.pass_days(3)
    for number in range(IDLE_SEGMENTS):
        if has_election and number == IDLE_SEGMENTS // 2:  # This makes one idle segment larger.
            months.cluster.write_special(special.Noop())
        months.cluster.seal()
    _, repository = in_memory(months)

    # Record the name of each downloaded file, and the thread that downloads it.
    reads = []

    def record_read(files, path):
        reads.append((path.rpartition("/")[2], threading.current_thread()))
        return read_file(files, path)

    monkeypatch.setattr(prefetch, "read_file", record_read)
    with contextlib.closing(prefetch.Prefetcher(repository.files, 8)) as prefetcher:
        catalog = Catalog(repository.files, f"{repository.location}/wal", prefetcher=prefetcher)
        for _ in range(2):
            assert ended_ns(catalog, months.cluster.manifest.history.timeline) is None

    # The two walks together read each idle segment once, and the one segment before them.
    needed = segment_files(months.cluster.archive)[-IDLE_SEGMENTS - 1 :]
    assert sorted(name for name, _ in reads) == [path.name for path in needed]

    # Most downloads ran ahead in other threads.
    reads_in_this_thread = sum(thread is threading.current_thread() for _, thread in reads)
    assert reads_in_this_thread <= 6
