"""No room at one point after the other: nothing is lost, the node stays up, and continues by itself.

The integration tier tries a slice. The release tier and `scripts/campaign crashes --full` try all points.
"""

from __future__ import annotations

import pytest

from tests.campaigns.crash.full import points, run_into
from tests.campaigns.crash.runs import RUNS
from tests.sim.checkers.violation import Violation

pytestmark = pytest.mark.integration

EVERY = {"alone": 83, "member": 61}


@pytest.mark.parametrize("name", RUNS)
def test_a_slice_of_the_points(name: str) -> None:
    chosen = list(points(name))[7 :: EVERY[name]]
    assert len(chosen) >= 5
    for point in chosen:
        run_into(name, point)


@pytest.mark.release
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", RUNS)
def test_every_point(name: str) -> None:
    for point in points(name):
        run_into(name, point)


@pytest.mark.release
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", RUNS)
def test_every_write_in_place(name: str) -> None:
    """Only file systems that copy on write need room for it. The node may stop, with an error of ours."""
    for point in points(name, in_place=True):
        run_into(name, point)


def test_a_run_that_does_not_come_to_its_point_is_no_proof() -> None:
    """Otherwise a run in which nothing went wrong would count as one that survived it."""
    first = next(points("alone"))
    for missed in (first._replace(number=10**6), first._replace(change=first.change._replace(path="/x"))):
        with pytest.raises(Violation, match="not there"):
            run_into("alone", missed)
