"""A slice of `scripts/campaign sim --liveness`."""

import pytest

from tests.sim import liveness

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("seed", range(20))
def test_a_seed(seed):
    assert liveness.run(seed).counts["acknowledged"] > 100
