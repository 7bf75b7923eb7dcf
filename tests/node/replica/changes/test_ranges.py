"""`Ranges` merges the spans that a transaction has read, and must cover exactly their keys."""

from itertools import combinations_with_replacement, product

import pytest

from neumann.format import command
from neumann.node.replica.changes.ranges import Ranges
from neumann.node.replica.changes.written import ProposedWrites

pytestmark = pytest.mark.integration

TABLES = ("t", "tt")
BOUNDS = ("", "b", "d", "f")
ROWS = list(product(TABLES, "abcdefg"))


def test_any_three_spans_cover_the_union_of_their_keys():
    """That includes nested, adjacent, empty, inverted and unbounded spans."""
    writes = {row: ProposedWrites([command.put(*row, b"", None)]) for row in ROWS}
    for spans in combinations_with_replacement(product(TABLES, BOUNDS, BOUNDS), 3):
        expected = {
            (table, key)
            for table, key in ROWS
            for name, start, stop in spans
            if name == table and start <= key and (not stop or key < stop)
        }
        ranges = Ranges(0, spans)
        assert {row for row in ROWS if ranges.are_written_by(writes[row])} == expected, spans
