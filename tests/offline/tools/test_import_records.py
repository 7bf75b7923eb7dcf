"""`lines_of` cuts an overlong line, and reads no more of it than its caller needs."""

import io

from neumann.offline.tools import import_records
from neumann.offline.tools.import_records import lines_of


def test_the_rest_of_an_overlong_line_is_read_only_to_reach_the_next(monkeypatch):
    """Bug: a CSV file was refused only after all of that line had been read."""
    limit = 10
    monkeypatch.setattr(import_records, "ROW_CHARS_MAX", limit)
    text = io.StringIO("x" * 100 * limit + "\nnext\n")
    lines = lines_of(text)

    assert next(lines) == "x" * (limit + 1)
    assert text.tell() == limit + 1
    assert list(lines) == ["next\n"]
