"""`Ranges` merges the spans that a transaction has read, and must cover exactly their keys.

A span is (table, start, stop). It includes `start` and excludes `stop`, and an empty `stop` is unbounded.
"""

from itertools import combinations_with_replacement, product

import pytest

from neumann.format import command
from neumann.node.replica.changes.ranges import Ranges
from neumann.node.replica.changes.written import ProposedWrites

pytestmark = pytest.mark.integration

TABLES = ("t", "tt")
BOUNDS = ("", "b", "d", "f")
ROWS = list(product(TABLES, "abcdefg"))


def covers(span, row):
    span_table, start, stop = span
    table, key = row
    return table == span_table and start <= key and (not stop or key < stop)


def test_any_three_spans_cover_the_union_of_their_keys():
    """That includes nested, adjacent, empty, inverted and unbounded spans."""
    writes = {row: ProposedWrites([command.put(*row, b"", None)]) for row in ROWS}
    all_spans = product(TABLES, BOUNDS, BOUNDS)

    for spans in combinations_with_replacement(all_spans, 3):
        expected = {row for row in ROWS for span in spans if covers(span, row)}
        ranges = Ranges(0, spans)
        assert {row for row in ROWS if ranges.are_written_by(writes[row])} == expected, spans
