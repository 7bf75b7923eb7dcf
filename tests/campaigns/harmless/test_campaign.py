"""Runs a few seeds of `scripts/campaign harmless`, and checks that it notices a budget that is too short.

`simulate(seed)` plays a random series of harmless events, and raises Violation if one does harm. Seeds marked
by `in_release` run only before a release.
"""

from functools import partial

import pytest

from neumann.embedded import lifecycle
from neumann.node.replica.archive import archiving
from tests.campaigns.harmless.scenario import simulate
from tests.campaigns.instances.checker import Violation
from tests.support.tiers import in_release

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("seed", [*range(4), *in_release("campaigns", range(4, 60))])
def test_harmless_events_do_no_harm(seed):
    simulate(seed)


@pytest.mark.release("campaigns")
def test_a_seed_repeats_exactly():
    assert simulate(2).events == simulate(2).events


def finds(rule):
    """Return whether one of the first seeds breaks this rule."""
    for seed in range(100):
        try:
            simulate(seed)
        except Violation as violation:
            if violation.rule == rule:
                return True
    return False


@pytest.mark.release("planted")
def test_a_stop_that_gives_up_early_is_found(monkeypatch):
    monkeypatch.setattr(archiving, "SHUTDOWN_S", 8.0)
    assert finds("lost")


@pytest.mark.release("planted")
def test_a_start_that_gives_up_early_is_found(monkeypatch):
    monkeypatch.setattr(lifecycle, "run", partial(lifecycle.run, wait_s=15.0))
    assert finds("refused start")
