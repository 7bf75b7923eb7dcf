"""A slice of `scripts/campaign outage`, and checks that it finds old faults and a planted bug."""

import os
import shutil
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


def run_campaign(tmp_path, *flags, source=ROOT):
    """It needs a process of its own, because it forks. `source` has the package under test."""
    command = [sys.executable, "-P", "-m", "tests.campaigns.outage", *flags]
    campaign = Process("outage", command, tmp_path / "log", os.environ | {"PYTHONPATH": f"{source}:{ROOT}"})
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


@pytest.mark.release
def test_a_rolled_back_cluster_keeps_its_archive(tmp_path):
    code, output = run_campaign(tmp_path, "--only", "rolled-back-command")
    assert code == 0, output


@pytest.mark.release("planted")
def test_it_finds_an_overwritten_archive(tmp_path):
    source = tmp_path / "source"
    command = shutil.copytree(ROOT / "neumann", source / "neumann") / "backup/archive/command.py"
    command.write_text(command.read_text().replace("copy_command.destinations(settings.command)", "()"))
    code, output = run_campaign(tmp_path, "--only", "rolled-back-command", source=source)
    assert code == 1 and Fault.OVERWRITE in output, output
