"""Runs a few seeds of `scripts/campaign instances`, and checks that it finds the bugs in faults.py.

`simulate(seed)` plays a random history of three application instances that share one backup repository. It
raises Violation if an invariant of checker.py breaks, for example if a protected write is lost. Seeds marked
by `in_release` run only before a release.
"""

import subprocess
import sys

import pytest

from tests.campaigns.instances.checker import Violation
from tests.campaigns.instances.faults import FAULTS
from tests.campaigns.instances.scenario import simulate
from tests.campaigns.mutations.plant import applies
from tests.support.releases import ROOT
from tests.support.tiers import in_release

pytestmark = pytest.mark.integration


@pytest.mark.costly("data loss between instances")
@pytest.mark.parametrize("seed", [1, *in_release("campaigns", [0, *range(2, 8)])])
def test_the_rule_holds(seed):
    simulate(seed)


@pytest.mark.release("campaigns")
def test_the_rule_holds_while_history_files_expire():
    """Every fourth seed has a short retention."""
    assert simulate(11).counts["expired history file"]


@pytest.mark.release("campaigns")
def test_the_command_runs_a_seed():
    """Bug: from Python 3.14 on, its workers were not forked, and could not find the function to run."""
    command = [sys.executable, "-m", "tests.campaigns.instances", "--seeds", "1"]
    assert subprocess.run(command, cwd=ROOT).returncode == 0


@pytest.mark.release("campaigns")
def test_a_seed_repeats_exactly():
    assert simulate(2).events == simulate(2).events


@pytest.mark.release("planted")
@pytest.mark.parametrize("name", FAULTS)
def test_a_planted_fault_is_found(name):
    """Any change to the product's requests changes what a seed does, so this searches a range of seeds.

    A fault may also break other rules than the expected ones, and then the search continues.
    """
    fault = FAULTS[name]
    seeds = [*range(fault.seed, 300), *range(fault.seed)]

    with fault.planted():
        failing_seed = next((seed for seed in seeds if broken_rule(seed) in fault.rules), None)

    assert failing_seed is not None
    simulate(failing_seed)  # Without the fault, the same seed passes.


def broken_rule(seed):
    """Return the name of the invariant that this seed breaks, or None."""
    try:
        simulate(seed)
    except Violation as violation:
        return violation.rule
    return None


def test_each_patch_still_applies():
    outdated_faults = [name for name, fault in FAULTS.items() if not all(map(applies, fault.patches))]
    assert outdated_faults == []
