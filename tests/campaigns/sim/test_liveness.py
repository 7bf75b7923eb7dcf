"""A slice of `scripts/campaign sim --liveness`."""

import pytest

from tests.sim import liveness
from tests.support.tiers import in_release

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("seed", [*range(7), *in_release("campaigns", range(7, 20))])
def test_a_seed(seed):
    assert liveness.run(seed).counts["acknowledged"] > 100
