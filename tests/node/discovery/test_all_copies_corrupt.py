"""The remedy for a cluster that has no intact copy of its state.

`DeadEnd(seed)` simulates a random disaster, and an operator who follows the remedies. `story` is its
transcript.
"""

import pytest

from tests.campaigns.advice.simulated import DeadEnd

pytestmark = pytest.mark.integration

SEED_WITH_EVERY_COPY_CORRUPT = 71364


@pytest.mark.release("campaigns")
def test_a_node_that_finds_every_copy_corrupt_names_the_restore() -> None:
    """Bug: it tried to join forever, and had no remedy."""
    outcome = DeadEnd(SEED_WITH_EVERY_COPY_CORRUPT).run()

    assert not outcome.serves
    assert "docs/runbook.md, Restore to a point in time" in outcome.story
