"""The oracle agrees over random schedules, every allowed difference is met, and planted bugs are found."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.campaigns.mutations.plant import Mutation, applies, planted
from tests.campaigns.mutations.table import MUTATIONS
from tests.campaigns.oracle import etcd
from tests.campaigns.oracle.differences import ALLOWED
from tests.campaigns.oracle.etcd import Etcd
from tests.campaigns.oracle.schedules import Different, Report, compare

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(bool(etcd.missing()), reason=etcd.missing() or "is there"),
]

SCHEDULES = 150
PLANTED_SCHEDULES = 150


@pytest.fixture(scope="module")
def oracle() -> Iterator[Etcd]:
    with Etcd() as running:
        yield running


def test_we_and_etcd_decide_alike(oracle: Etcd) -> None:
    report = Report()
    for seed in range(SCHEDULES):
        compare(oracle, seed, report)
    assert report.steps > SCHEDULES * 100
    assert report.elections > SCHEDULES
    assert report.commits > SCHEDULES
    assert set(report.met) == set(ALLOWED), "a difference that is never met is not to be allowed"


KNOWN = {
    "an entry of an earlier term is committed by counting",
    "a late, shorter Append cuts the log",
    "a follower commits what it has, not what it was shown",
    "a read is confirmed by answers to an earlier round",
    "reads are confirmed by nobody",
    "votes of any term are counted",
    "elections begin without a pre-vote",
}
BUGS = (
    *(mutation for mutation in MUTATIONS if mutation.name in KNOWN),
    Mutation(
        "two votes in one term",
        "neumann.raft.election",
        "Election.reply",
        'free = state.voted_for == candidate or (state.voted_for == NO_CANDIDATE and state.leader == "")\n',
        "free = True\n"
        "        if not request.pre and state.role is Role.FOLLOWER:\n"
        "            state.voted_for = NO_CANDIDATE\n",
    ),
    Mutation(
        "a vote for a log that is behind",
        "neumann.raft.election",
        "Election._far_enough",
        "(request.last_term, request.last_index) >= needed",
        "request.last_index >= needed[1]",
    ),
    Mutation(
        "a voter that hears a leader answers candidates",
        "neumann.raft.election",
        "Election.in_lease",
        'state.leader != "" and ',
        "False and ",
    ),
    Mutation(
        "a member more than the majority is needed",
        "neumann.raft.quorum",
        "reached_by_majority",
        "(len(values) - 1) // 2",
        "(len(values) - 1) // 2 - (len(values) > 3)",
    ),
)


def test_every_known_bug_is_planted() -> None:
    assert len(BUGS) == len(KNOWN) + 4


@pytest.mark.release("planted")
@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.name)
def test_a_planted_bug_is_found(oracle: Etcd, bug: Mutation) -> None:
    """Our own checkers are off, so that the oracle has to find it."""
    with planted(bug), pytest.raises(Different):
        for seed in range(PLANTED_SCHEDULES):
            compare(oracle, seed, Report(), lenient=True)


def test_each_patch_still_applies():
    assert [bug.name for bug in BUGS if not applies(bug)] == []
