"""The short form of the campaign passes, and finds the faults of earlier releases."""

from __future__ import annotations

import pytest

from tests.campaigns.runbook.__main__ import TOOLS, run
from tests.campaigns.runbook.scenario import SHORT
from tests.support import programs

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]


@pytest.mark.release("campaigns")
def test_the_runbook_works_on_day_40(tmp_path):
    programs.require(*TOOLS)
    assert run(tmp_path, 0, SHORT) == {}


@pytest.mark.parametrize(
    ("release", "steps"),
    [
        ("0.8.0", {"daily cron job", "point-in-time recovery", "disaster recovery"}),
        ("0.9.0", {"snapshots after a burst", "size of the copy", "length of the replay"}),
    ],
)
def test_it_finds_the_faults_of_an_earlier_release(tmp_path, release, steps):
    programs.require(*TOOLS)
    assert run(tmp_path, 0, SHORT, release).keys() >= steps
