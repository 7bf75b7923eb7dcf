"""The first probe after a restore has to know the ends of the parent timeline's segments.

A *repository probe* is the leader's inspection of its repository. Until the new timeline has a backup, it
checks that the parent's backup and log lead to the fork, and then reports `uses_parent`. A cache in the
repository has the ends of the segments, but a copy of the repository may lack it. The probe then reads them,
up to a limit.
"""

import pytest

from neumann.backup.archive.log_keys import NO_END
from neumann.backup.archive.writer import ensure_history
from neumann.backup.files.access import opened
from neumann.format import history as history_format
from neumann.format.history import LATEST_IF_MISSING, History, HistoryRecord
from neumann.format.ids import Timeline
from neumann.node.protection import log_files, repository_probe
from tests.support.aged_repository import time_of, write_aged

SEGMENTS = 6
BASE_INDEX = 10**12


@pytest.mark.parametrize(
    ("has_cache", "limit", "uses_parent", "reads"),
    [
        pytest.param(True, SEGMENTS - 1, True, 0, id="cached"),
        pytest.param(False, SEGMENTS, True, SEGMENTS, id="uncached and within the limit"),
        pytest.param(False, SEGMENTS - 1, False, 0, id="uncached and beyond the limit"),
    ],
)
def test_it_reads_all_unknown_segments_or_none(tmp_path, monkeypatch, has_cache, limit, uses_parent, reads):
    # The parent has SEGMENTS segments after its backup. A restored timeline forks at their end.
    write_aged(tmp_path, 2 * SEGMENTS, SEGMENTS, rows_a_segment=1)
    [path] = tmp_path.glob("wal/*.history")
    parent = history_format.decode(path.read_bytes(), str(path))
    last_index = 4 * SEGMENTS  # Each segment has a row and a seal.
    time_ns = time_of(2 * SEGMENTS)
    fork = HistoryRecord(
        Timeline(2, 1), parent.timeline, last_index, time_ns, BASE_INDEX, 1, time_ns, LATEST_IF_MISSING
    )
    restored = History(parent.cluster_id, (*parent.records, fork))

    segments_read = []
    read_seal = log_files.read_seal

    def note_read(backend, name, entry):
        segments_read.append(name)
        return read_seal(backend, name, entry)

    with opened(str(tmp_path)) as (_, repository):
        ensure_history(repository.backend, restored, is_new=True)
        if has_cache:
            repository_probe.probe_repository(repository, parent, NO_END, None, {})  # This writes the cache.
        monkeypatch.setattr(repository_probe, "_NEW_SEGMENTS_MAX", limit)
        monkeypatch.setattr(log_files, "read_seal", note_read)
        findings = repository_probe.probe_repository(repository, restored, BASE_INDEX, None, {})

    assert findings.uses_parent == uses_parent
    assert len(segments_read) == reads
