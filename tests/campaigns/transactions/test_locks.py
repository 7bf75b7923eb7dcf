"""Runs a few seeds of the lock simulation, and checks that it finds planted bugs.

`lock_scenario.run(seed)` simulates the contenders of a lock under leader changes. It raises Violation if two
of them hold the lock or a waiter is served late, and otherwise returns a report that counts the events.
"""

from collections import Counter

import pytest

from neumann.client.locks.held import Held
from neumann.client.locks.lease import Lease
from neumann.client.rows import Check, Put
from neumann.node.reads.lock_line import Line
from neumann.node.reads.lock_turns import LockTurns
from tests.campaigns.transactions import lock_scenario
from tests.sim.checkers.violation import Violation

pytestmark = pytest.mark.integration


@pytest.mark.release("campaigns")
def test_seeds_pass_and_repeat():
    reports = [lock_scenario.run(seed) for seed in range(5)]

    assert lock_scenario.run(0) == reports[0]
    # Together, the seeds must have exercised every kind of event. Adding Counters drops counts of zero.
    totals = sum((Counter(report.counts) for report in reports), Counter())
    assert totals.keys() >= set(lock_scenario.EVENTS)


def trust_the_turn(monkeypatch):
    """A waiter whose turn it was writes the lock's row without a condition."""

    def unconditional(table, key, value, if_absent, expires_in):
        return Put(table, key, value, expires_in=expires_in)

    monkeypatch.setattr("neumann.client.locks.contender.Put", unconditional)


def trust_a_late_acknowledgement(monkeypatch):
    """A lease counts from the response to the acquisition."""
    confirm = Lease.confirm
    monkeypatch.setattr(Lease, "confirm", lambda self, sent_s: confirm(self, self._loop.time()))


def fence_nothing(monkeypatch):
    """The condition of `held.check` always holds."""
    monkeypatch.setattr(Held, "check", Check("locks", "another", if_absent=True))


def keep_an_absent_waiter(monkeypatch):
    """A waiter stays in the line although it does not come back."""
    monkeypatch.setattr(Line, "expect_back", lambda self, waiter, lost_turns: None)


def overlook_a_used_turn(monkeypatch):
    """A turn lasts for its whole time, even if the lock has been taken and released."""
    monkeypatch.setattr(LockTurns, "_was_written", lambda self, name, version, after: False)


@pytest.mark.release("planted")
@pytest.mark.parametrize(
    ("plant", "symptom"),
    [
        (trust_the_turn, "two holders|is not above"),
        (trust_a_late_acknowledgement, "two holders|is not above"),
        (fence_nothing, "wrote the value"),
        (keep_an_absent_waiter, "keeps a waiter|were not served"),
        (overlook_a_used_turn, "were not served"),
    ],
)
def test_a_planted_bug_is_found(monkeypatch, plant, symptom):
    """`symptom` is part of the message with which some seed must fail."""
    plant(monkeypatch)

    with pytest.raises(Violation, match=symptom):
        for seed in range(40):
            lock_scenario.run(seed)
