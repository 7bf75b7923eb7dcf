"""A slice of `scripts/campaign advice`: what the nodes say, typed word for word, leads out of a dead end."""

from __future__ import annotations

import pytest

from tests.campaigns.advice.simulated import DeadEnd
from tests.support.tiers import in_release

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("seed", [*range(5, 8), *in_release("campaigns", range(8, 13)), 20374, 30305, 70484])
def test_what_the_nodes_say_leads_out(seed: int) -> None:
    outcome = DeadEnd(seed).run()
    assert outcome.serves and not outcome.refused and not outcome.missing, outcome.story
