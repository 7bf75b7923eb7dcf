"""The spool, which buffers the changes of a revert, returns them in key order however they were added."""

from contextlib import closing

import pytest
from hypothesis import given
from hypothesis import strategies as st

from neumann.client.undo.change import ABSENT, Change, RowState
from neumann.client.undo.spool import ByRow

pytestmark = pytest.mark.integration

NAMES = st.sampled_from(["a", "ab", "b", "\uffff", "\U00010000"])


@given(st.lists(st.tuples(NAMES, NAMES, st.integers(1, 2)), unique=True), st.integers(1, 3), st.data())
def test_changes_are_in_key_order_with_the_newest_first(writes, group_size, data):
    changes = [
        Change(table, key, RowState(b"\x01", 1, 1), ABSENT, "deleted", 1, index, 0)
        for table, key, index in sorted(writes)
    ]
    groups = [changes[first : first + group_size] for first in range(0, len(changes), group_size)]

    with closing(ByRow()) as spool:
        for group in data.draw(st.just(groups) | st.permutations(groups)):
            spool.extend(group)

        assert list(spool) == sorted(changes, key=lambda change: (change.table, change.key, -change.index))
