"""Real servers that cannot serve recover if an operator runs the commands that their /health suggests.

This is one seed of `scripts/campaign advice --real 40`. `RealDeadEnd` causes the accident and follows the
advice.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.campaigns.advice.real import RealDeadEnd

pytestmark = pytest.mark.integration


def test_the_advice_of_real_nodes_recovers_the_cluster(tmp_path: Path) -> None:
    outcome = RealDeadEnd(seed=1, root=tmp_path).run()
    assert outcome.is_good, outcome.story
