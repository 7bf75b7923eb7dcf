"""The points at which `scripts/campaign crashes --full` has found a bug."""

from __future__ import annotations

import errno

import pytest

from tests.campaigns.crash.full import Point, points, run_into

pytestmark = pytest.mark.integration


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
