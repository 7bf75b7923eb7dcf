"""No room at one point after the other: nothing is lost, the node stays up, and continues by itself.

Here are a bounded part and each bug that this found. The release tier and `scripts/campaign crashes --full`
try all points.
"""

from __future__ import annotations

import errno

import pytest

from tests.campaigns.crash.full import Point, points, run_into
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


def point(name: str, what: str, path: str, *, lasts: bool, last: bool = False) -> Point:
    """The first, or the last, point of such a kind."""
    found = [p for p in points(name) if p.lasts is lasts and p.change.what == what and path in p.change.path]
    return found[-1 if last else 0]


def test_forming_waits_for_space() -> None:
    """A node that found no room while it created its cluster ended with a plain OSError."""
    for what, path in (
        ("write", "/store/0-0.manifest"),
        ("rename", "/raft/identity"),
        ("create", "/raft/vote"),
    ):
        world = run_into("alone", point("alone", what, path, lasts=True))
        assert not world.outcomes["refused to start"]


def test_a_start_without_space_for_its_lock_reports_it() -> None:
    """The node refused with a plain OSError. Now it says disk_full, and a service manager tries again."""
    world = run_into("alone", point("alone", "create", "/lock", lasts=True))
    assert world.outcomes["refused to start"]


@pytest.mark.parametrize("source", ["/raft/wal", "/store/0-0.manifest", "/raft/sync-mark"])
def test_a_join_that_was_begun_is_finished_when_there_is_space(source: str) -> None:
    """The swap of a join found no room. The next start decided anew over half of it, and the node ended."""
    run_into("member", point("member", "rename", source, lasts=True))


@pytest.mark.parametrize("what", ["link", "rename"])
def test_an_install_that_closed_the_member_opens_it_again(what: str) -> None:
    """The member was closed for the install, which then found no room, and the node ended."""
    path = "/store/" if what == "link" else "/scratch/old/wal"
    run_into("member", point("member", what, path, lasts=True))


def test_a_segment_that_found_no_space_is_made_without_another_write() -> None:
    """After the last seal, the next segment was created only with the next write. Until then the sealed one
    was not archived, and archive-flush waited for ever."""
    run_into("alone", point("alone", "allocate", "/raft/wal/", lasts=True, last=True))


def test_a_full_quota_is_a_full_disk() -> None:
    """EDQUOT stopped the node where it waits after ENOSPC: in a flush, a manifest and a publication."""
    for what, path in (("write", "/store/flush"), ("rename", ".manifest"), ("mkdir", "/raft/snapshots/")):
        run_into("alone", point("alone", what, path, lasts=False, last=True), no_space_errno=errno.EDQUOT)
