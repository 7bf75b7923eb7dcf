"""A slice of `python -m tests.advice`: what the nodes say, typed word for word, leads out of a dead end."""

from __future__ import annotations

import pytest

from tests.advice.simulated import DeadEnd


@pytest.mark.parametrize("seed", [*range(5, 13), 20374, 30305, 70484])
def test_what_the_nodes_say_leads_out(seed: int) -> None:
    outcome = DeadEnd(seed).run()
    assert outcome.serves and not outcome.refused and not outcome.missing, outcome.story
