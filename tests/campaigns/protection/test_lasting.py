"""Runs a few seeds of `scripts/campaign sim-protection --lasting`, which damages a repository permanently.

`simulate` asserts the invariants itself (properties.py). The tests add that the run really exercised them,
using its `counts` of events. Seeds marked by `in_release` run only before a release.
"""

import pytest

from tests.campaigns.protection.lasting import FAULTS, Lasting
from tests.campaigns.protection.scenario import new_key_file, simulate
from tests.support.tiers import in_release

pytestmark = pytest.mark.integration

# The event that shows that a fault had its intended effect. For the other faults, it is the fault's name.
EVENT_BY_FAULT = {
    "two_corrupt_files": "one of two files repaired",
    "lost_log": "latest refused",
    "partial_copies": "losses accepted",
}


@pytest.mark.parametrize("seed", [2, *in_release("campaigns", [0, 1, *range(3, 8)])])
def test_a_seed(seed, tmp_path):
    key_file = new_key_file(tmp_path) if seed % 2 else ""  # Odd seeds encrypt the repository.

    counts = simulate(seed, key_file, kind=Lasting).counts

    assert counts["backups restored"]
    assert counts["times restored"]


@pytest.mark.release("campaigns")
@pytest.mark.parametrize("seed", [0, 2], ids=["directory", "bucket"])
@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_alone(fault, seed):
    counts = simulate(seed, faults=[fault], kind=Lasting).counts

    assert counts[EVENT_BY_FAULT.get(fault, fault)]
