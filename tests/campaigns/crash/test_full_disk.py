"""Wherever its disk fills up, a simulated node loses nothing, stays up, and resumes automatically.

A "point" is one disk change of a scenario in `RUNS`. `run_with_full_disk` (full.py) repeats the scenario with
ENOSPC at that point, and raises Violation if the node misbehaves. The integration tier tries a sample; the
release tier and `scripts/campaign crashes --full` try all points.
"""

import pytest

from tests.campaigns.crash.full import points, run_with_full_disk
from tests.campaigns.crash.runs import RUNS
from tests.sim.checkers.violation import Violation
from tests.support.tiers import in_release

pytestmark = pytest.mark.integration

SAMPLE_STEP = {"alone": 83, "member": 61}
"""Points come in pairs, a brief fault and a lasting one, so an odd step samples both."""


@pytest.mark.parametrize("run_name", ["alone", *in_release("campaigns", ["member"])])
def test_a_slice_of_the_points(run_name: str) -> None:
    chosen = list(points(run_name))[7 :: SAMPLE_STEP[run_name]]
    assert len(chosen) >= 5, "the sample has become too small"

    for point in chosen:
        run_with_full_disk(run_name, point)


@pytest.mark.release
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("run_name", RUNS)
def test_every_point(run_name: str) -> None:
    for point in points(run_name):
        run_with_full_disk(run_name, point)


@pytest.mark.release
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("run_name", RUNS)
def test_every_write_in_place(run_name: str) -> None:
    """Only copy-on-write file systems need space to overwrite. The node may stop, with a NeumannError."""
    overwrites = list(points(run_name, in_place=True))
    assert overwrites, "the run has no write in place"

    for point in overwrites:
        run_with_full_disk(run_name, point)


def test_a_run_that_misses_its_point_fails() -> None:
    """Otherwise a run in which nothing went wrong would count as one that survived it."""
    first = next(points("alone"))
    never_reached = first._replace(number=10**6)
    on_another_path = first._replace(change=first.change._replace(path="/x"))

    for missed in (never_reached, on_another_path):
        with pytest.raises(Violation, match="not there"):
            run_with_full_disk("alone", missed)
