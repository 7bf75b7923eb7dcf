"""A slice of `scripts/campaign outage`, and a check that it finds the faults of an earlier release."""

import os
import sys

import pytest

from tests.campaigns.outage.checker import Fault
from tests.campaigns.outage.commands import missing_commands
from tests.support.process import Process
from tests.support.releases import ROOT

FAULTS_OF_0_10 = {
    "lost-quorum-command": [Fault.CRASH, Fault.FALSE_ZERO],
    "waiting-node-protect": [Fault.CRASH],
    "old-node-protect": [Fault.CRASH, Fault.FALSE_ZERO],
}


def run_campaign(tmp_path, *flags):
    """It needs a process of its own, because it forks."""
    command = [sys.executable, "-m", "tests.campaigns.outage", *flags]
    campaign = Process("outage", command, tmp_path / "log", os.environ | {"PYTHONPATH": str(ROOT)})
    try:
        return campaign.wait(280), campaign.log.read_text()
    finally:
        campaign.stop()


def test_no_command_is_left_out():
    assert not missing_commands()


@pytest.mark.integration
@pytest.mark.parametrize("incident", FAULTS_OF_0_10)
def test_the_tools_work_and_tell_the_truth(tmp_path, incident):
    code, output = run_campaign(tmp_path, "--only", incident)
    assert code == 0, output


@pytest.mark.release
@pytest.mark.parametrize(("incident", "faults"), FAULTS_OF_0_10.items())
def test_it_finds_the_faults_of_a_release(tmp_path, incident, faults):
    code, output = run_campaign(tmp_path, "--only", incident, "--release", "0.10.0")
    assert code == 1 and all(fault in output for fault in faults), output
