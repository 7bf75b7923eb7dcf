"""A slice of `scripts/campaign sim-protection --lasting`."""

import pytest

from tests.campaigns.protection.lasting import FAULTS, Lasting
from tests.campaigns.protection.scenario import new_key_file, simulate
from tests.support.tiers import in_release

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("seed", [1, 2, *in_release("campaigns", [0, *range(3, 8)])])
def test_a_seed(seed, tmp_path):
    counts = simulate(seed, new_key_file(tmp_path) if seed % 2 else "", kind=Lasting).counts
    assert counts["backups restored"]
    assert counts["times restored"]


@pytest.mark.parametrize("seed", [0, 2], ids=["directory", "bucket"])
@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_alone(fault, seed):
    outcome = {
        "two_corrupt_files": "one of two files repaired",
        "lost_log": "latest refused",
        "partial_copies": "losses accepted",
    }.get(fault, fault)
    assert simulate(seed, faults=[fault], kind=Lasting).counts[outcome]
