"""The journal, which writes the undo file of a revert, needs little memory for a large batch."""

import tracemalloc

import pytest

from neumann.offline.tools.journal import open_journal

pytestmark = pytest.mark.integration


def test_a_batch_of_large_lines_is_not_copied_in_memory(tmp_path):
    path = tmp_path / "undo"
    lines = ["x" * 100_000] * 50

    with open_journal(str(path)) as journal:
        tracemalloc.start()
        try:
            journal.prepare(lines)
            journal.commit(lines)
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()

    assert path.read_text().splitlines() == lines
    assert peak_bytes < path.stat().st_size / 2
