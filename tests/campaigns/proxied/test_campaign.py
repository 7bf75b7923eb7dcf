"""A slice of `scripts/campaign http`, and a check that it finds the faults of release 0.7.0."""

from contextlib import closing

import pytest

from tests.campaigns.proxied.scenario import KILL, STOP, SUSPEND, run
from tests.procedures.releases import check_out
from tests.support.programs import require

pytestmark = pytest.mark.slow


@pytest.mark.ci
def test_counters_are_exact_and_copies_equal_the_table(tmp_path):
    require("nginx", "node")
    rounds = list(run(tmp_path, [KILL, STOP, SUSPEND, KILL], seed=1))
    assert [one.problems for one in rounds] == [[]] * 4
    assert all(one.increments and one.copies for one in rounds)


def test_it_finds_a_double_increment_and_a_missed_change(tmp_path):
    require("nginx", "node")
    problems = ""
    with closing(run(tmp_path, [KILL] * 40, 1, check_out(tmp_path, "0.7.0").launcher)) as rounds:
        for one in rounds:
            problems += "\n".join(one.problems)
            if "counter" in problems and "copy" in problems:
                return
    pytest.fail(f"it found only: {problems}")
