"""A slice of `scripts/campaign http`, and a check that it finds the faults of earlier releases."""

from contextlib import closing

import pytest

from tests.campaigns.http.scenario import FREEZE, KILL, PAUSE, STOP, SUSPEND, run
from tests.support.programs import require
from tests.support.releases import check_out

pytestmark = pytest.mark.release


@pytest.mark.release("campaigns")
@pytest.mark.parametrize(
    ("balancer", "faults"), [("haproxy", [PAUSE, FREEZE, STOP]), ("nginx", [KILL, SUSPEND, KILL])]
)
def test_counters_are_exact_and_copies_equal_the_table(tmp_path, balancer, faults):
    require(balancer, "node")
    rounds = list(run(tmp_path, faults, 1, balancer))
    assert [one.problems for one in rounds] == [[]] * len(faults)
    assert all(one.increments and one.copies for one in rounds)


@pytest.mark.parametrize(
    ("release", "fault", "symptoms"),
    [
        ("0.7.0", KILL, ["increments were acknowledged", "a copy differs"]),
        ("0.8.0", FREEZE, ["a forwarded write waited"]),
        ("0.8.0", PAUSE, ["the cluster is unavailable"]),
    ],
)
def test_it_finds_the_faults_of_a_release(tmp_path, release, fault, symptoms):
    require("nginx", "node")
    problems = ""
    with closing(run(tmp_path, [fault] * 40, 1, "nginx", check_out(tmp_path, release).launcher)) as rounds:
        for one in rounds:
            problems += "\n".join(one.problems)
            if all(symptom in problems for symptom in symptoms):
                return
    pytest.fail(f"it found only: {problems}")
