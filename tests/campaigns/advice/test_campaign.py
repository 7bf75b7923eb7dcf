"""A slice of `scripts/campaign advice`: what the nodes say, typed word for word, leads out of a dead end."""

from __future__ import annotations

import pytest

from tests.campaigns.advice.simulated import DeadEnd
from tests.campaigns.advice.stray import Stray
from tests.support.tiers import in_release

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("seed", [*range(5, 8), *in_release("campaigns", range(8, 13)), 20374, 30305, 70484])
def test_what_the_nodes_say_leads_out(seed: int) -> None:
    outcome = DeadEnd(seed).run()
    assert outcome.serves and not outcome.refused and not outcome.missing, outcome.story


@pytest.mark.parametrize("seed", [80, 488, *in_release("campaigns", range(8, 80, 8))])
def test_a_rejoin_beside_a_stray_node_keeps_the_quorum_and_the_rows(seed: int) -> None:
    """Bug, seed 488: the remedy ignored a state in aside/ that had the last writes, but no snapshot yet."""
    outcome = Stray(seed).run()
    assert outcome.serves and not (outcome.lost_quorum or outcome.refused or outcome.missing), outcome.story
