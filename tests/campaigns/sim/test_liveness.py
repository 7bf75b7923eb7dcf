"""Runs the first seeds of `scripts/campaign sim --liveness`: a cluster must serve while faults last.

`liveness.run` simulates one cluster, and raises if it breaks a rule (tests/sim/service.py). The assertion
only shows that clients have done real work. Seeds from 7 on run only in the release checks.
"""

import pytest

from tests.sim import liveness
from tests.support.tiers import in_release

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("seed", [*range(7), *in_release("campaigns", range(7, 20))])
def test_a_seed(seed):
    assert liveness.run(seed).counts["acknowledged"] > 100
