"""A restore to a point in time gives what clients saw then, or is refused, however wrong the clocks were.

`run_clocks(seed, kind)` simulates nodes that write while their clocks are set ahead and back, and then
restores to several times ("moments"). It raises WrongResult for wrong rows, and returns a Counter of the
moments that were reached and refused. The kind says which clocks are wrong.
"""

import pytest

from neumann.backup.restore import plan
from tests.backup.restore.wrong_clocks import KINDS, WrongResult, run_clocks

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    "kind", [kind if kind == "one node" else pytest.param(kind, marks=pytest.mark.release) for kind in KINDS]
)
def test_each_moment_is_restored_correctly_or_refused(kind: str) -> None:
    counts = run_clocks(2, kind) + run_clocks(16, kind)

    assert counts["moments"] == counts["moments reached"] + counts["moments refused"]
    assert counts["moments reached"]


@pytest.mark.parametrize("seed", [189, 231])
def test_a_time_that_a_wrong_clock_had_shown_before_is_refused(seed: int) -> None:
    """Bug: these restores succeeded, and lacked writes from before their targets."""
    assert run_clocks(seed, "one node")["moments refused"]


@pytest.mark.release
@pytest.mark.parametrize("seed", [88, 277])
def test_an_election_with_the_vote_of_a_wrong_clock_spoils_no_time(seed: int) -> None:
    """Bug: the new leader recorded the skew of the first two clocks, although the third one settled it."""
    assert not run_clocks(seed, "one clock of three")["moments refused"]


def test_the_simulation_fails_if_unreliable_times_are_not_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: a restore to the present left out all writes since a clock was ahead, and ended with 0."""
    monkeypatch.setattr(plan, "refuse_unreliable_time", lambda *_: None)

    with pytest.raises(WrongResult, match=r"is missing|is there"):
        run_clocks(2, "one node")
