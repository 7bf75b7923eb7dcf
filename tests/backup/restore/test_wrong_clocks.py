"""A restore to a point in time gives what clients saw then, or refuses, however wrong the clocks were."""

from __future__ import annotations

import pytest

from neumann.backup.restore import plan
from tests.backup.restore.wrong_clocks import KINDS, WrongResult, run_clocks


@pytest.mark.parametrize("kind", KINDS)
def test_fixed_seeds(kind: str) -> None:
    counted = run_clocks(2, kind)
    assert counted["moments"] == counted["moments reached"] + counted["moments refused"]
    assert counted["moments reached"]


def test_it_bites(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: a restore to the present left out all writes since a clock was ahead, and ended with 0."""
    monkeypatch.setattr(plan, "refuse_unreliable_time", lambda *_: None)
    with pytest.raises(WrongResult, match=r"is missing|is there"):
        run_clocks(2, "one node")
