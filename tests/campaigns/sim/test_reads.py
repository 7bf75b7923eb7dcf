"""The simulation finds reads from followers that are not linearizable.

tests/raft/test_read_index.py checks that the leader confirms an index with a round (bugs 19, 20, 36).
"""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from neumann.node.replica.reader import Reader
from tests.campaigns.sim.planted import found
from tests.sim.checkers.violation import Violation

pytestmark = pytest.mark.release("planted")


def test_a_read_from_a_state_below_its_index(monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower answers as soon as it knows the index, and does not wait until it has applied it."""
    confirmed = Reader.confirmed

    def at_once(self: Reader, reads: Sequence[tuple[int, int]]) -> None:
        confirmed(self, [(token, 0) for token, _ in reads])

    monkeypatch.setattr(Reader, "confirmed", at_once)
    error = found("weather")
    of_a_read, of_a_scan = "which the row does not have", "the table was never so"
    assert isinstance(error, Violation) and (of_a_read in str(error) or of_a_scan in str(error)), error
