"""The simulation finds a planted bug that makes reads from followers non-linearizable.

tests/raft/test_read_index.py checks that the leader confirms a read index with a round of messages (bugs 19,
20, 36).
"""

from collections.abc import Sequence

import pytest

from neumann.errors import BadInput
from neumann.node.replica.reader import Reader
from tests.campaigns.sim.planted import run_until_failure
from tests.sim.checkers.violation import Violation

pytestmark = pytest.mark.release("planted")


def test_a_read_from_a_state_below_its_index(monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower answers as soon as it knows the index, and does not wait until it has applied it."""
    confirmed = Reader.confirmed

    def confirm_with_index_zero(self: Reader, reads: Sequence[tuple[int, int]]) -> None:
        confirmed(self, [(token, 0) for token, _index in reads])

    monkeypatch.setattr(Reader, "confirmed", confirm_with_index_zero)

    # Messages are lost, delayed, duplicated and reordered. The bug can also make a follower refuse a watch
    # as one from the future, which ends a seed before the checker has seen its reads.
    error = run_until_failure("weather", skipping=(BadInput,))

    assert isinstance(error, Violation), error
    is_stale_read = "which the row does not have" in str(error)
    is_stale_scan = "the table was never so" in str(error)
    assert is_stale_read or is_stale_scan, error
