"""What a put costs: the number of function calls, which depends far less on load than its time does."""

from pathlib import Path

import pytest

from bench.harness.stage import Stage
from bench.put_calls import Counted

pytestmark = pytest.mark.release("benchmarks")

LEADER_CALLS_MAX = 500
"""Some 415, and more if every put lasts longer than the 5 ms for which the other follower waits for its
frames, and both wait for the commit index."""
FOLLOWER_CALLS_MAX = 270
"""Some 235, and more if the machine is so busy that a tick wakes the event loop during most puts."""


def test_a_put_makes_no_more_calls_than_before(tmp_path: Path) -> None:
    """Releases became slower by a few calls at a time, which no measured time shows. If a put has to do more
    now, make something else cheaper, or raise the bound and say why."""
    with Counted(Stage(tmp_path), tmp_path) as cluster:
        leader, follower = cluster.calls_a_put()

    # The lower bounds show that the calls are counted at all.
    assert LEADER_CALLS_MAX / 2 < leader <= LEADER_CALLS_MAX
    assert FOLLOWER_CALLS_MAX / 2 < follower <= FOLLOWER_CALLS_MAX
