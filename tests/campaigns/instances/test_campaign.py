"""A slice of `scripts/campaign instances`, and the faults that it must find."""

import pytest

from tests.campaigns.instances.checker import Violation
from tests.campaigns.instances.faults import FAULTS
from tests.campaigns.instances.scenario import simulate


@pytest.mark.parametrize("seed", range(8))
def test_the_rule_holds(seed):
    simulate(seed)


def test_a_seed_repeats_exactly():
    assert simulate(2).events == simulate(2).events


@pytest.mark.parametrize("name", FAULTS)
def test_a_planted_fault_is_found(name):
    """Any change to the product's requests changes what a seed does, so the search goes on from that seed."""
    fault = FAULTS[name]
    with fault.planted(), pytest.raises(Violation) as found:
        for seed in range(fault.seed, 300):
            simulate(seed)
    assert found.value.rule in fault.rules, found.value
    simulate(seed)
