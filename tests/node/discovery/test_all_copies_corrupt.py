"""The remedy for a cluster that has no intact copy of its state."""

from __future__ import annotations

import pytest

from tests.campaigns.advice.simulated import DeadEnd

pytestmark = pytest.mark.integration


def test_a_node_that_finds_every_copy_corrupt_names_the_restore() -> None:
    """Bug: it tried to join for ever, and had no remedy."""
    outcome = DeadEnd(71364).run()
    assert not outcome.serves
    assert "docs/runbook.md, Restore to a point in time" in outcome.story
