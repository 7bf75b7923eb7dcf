"""Runs a few seeds of the queue simulation, and checks that it finds bugs that are planted in the client.

`queue_scenario.run(seed)` simulates producers and workers under leader changes. It raises Violation if a job
is lost, duplicated or late, and otherwise returns a report that counts the events of the run.
"""

from collections import Counter
from contextlib import nullcontext

import pytest

from neumann.client.queues.bundle import Bundle
from neumann.client.queues.delivery import Delivery
from neumann.client.queues.handler import TimeLimit
from neumann.client.queues.offers import DueRows
from neumann.client.rows import Put
from tests.campaigns.transactions import queue_scenario
from tests.sim.checkers.violation import Violation

pytestmark = pytest.mark.integration


@pytest.mark.release("campaigns")
def test_seeds_pass_and_repeat():
    reports = [queue_scenario.run(seed) for seed in range(3)]

    assert queue_scenario.run(0) == reports[0]
    # Together, the seeds must have exercised every kind of event. Adding Counters drops counts of zero.
    totals = sum((Counter(report.counts) for report in reports), Counter())
    assert totals.keys() >= set(queue_scenario.EVENTS)


def never_withdraw(monkeypatch):
    """A worker that stops waiting does not withdraw, so the rows offered to it stay reserved."""

    async def withdraw(self):
        pass

    monkeypatch.setattr(DueRows, "withdraw", withdraw)


def complete_at_shutdown(monkeypatch):
    """A job that a shutdown interrupts is completed instead of put back."""
    monkeypatch.setattr(Delivery, "put_back", lambda self, keep_position: self.end(None))


def use_an_attempt_at_shutdown(monkeypatch):
    """A job that a shutdown interrupts counts as failed."""
    monkeypatch.setattr(Delivery, "put_back", lambda self, keep_position: self.end(InterruptedError()))


def overwrite_a_unique_key(monkeypatch):
    """A unique key is written even if it exists."""

    def unconditional(table, key, value, if_absent, expires_in):
        return Put(table, key, value, expires_in=expires_in)

    monkeypatch.setattr("neumann.client.queues.unique_jobs.Put", unconditional)


def retry_together(monkeypatch):
    """The jobs of a crashed worker are retried without a random delay."""
    monkeypatch.setattr("neumann.client.queues.redelivery._SPREAD_LEASES", 0)


def ignore_the_time_limit(monkeypatch):
    """A handler may run forever."""
    monkeypatch.setattr(TimeLimit, "enforce", lambda self, call: call)


def complete_a_whole_bundle(monkeypatch):
    """A bundle that is dissolved also completes the jobs that have not begun."""
    dissolve = Bundle.dissolve

    def complete_all(self):
        self._finished += self._waiting
        self._waiting.clear()
        return dissolve(self)

    monkeypatch.setattr(Bundle, "dissolve", complete_all)


def wait_for_a_slow_job(monkeypatch):
    """A bundle keeps its other jobs for as long as a handler runs."""
    monkeypatch.setattr(Bundle, "dissolving_when_overdue", lambda self: nullcontext())


def bundle_retries(monkeypatch):
    """The node offers jobs together that have had an attempt."""
    monkeypatch.setattr("neumann.node.reads.offers.may_share_claim", lambda packed: True)


@pytest.mark.release("planted")
@pytest.mark.parametrize(
    ("plant", "symptom"),
    [
        (never_withdraw, "beside an idle worker"),
        (complete_at_shutdown, "was lost"),
        (use_an_attempt_at_shutdown, "is in attempt"),
        (overwrite_a_unique_key, "added twice"),
        (retry_together, "failed beside a crash"),
        (ignore_the_time_limit, "the end of"),
        (complete_a_whole_bundle, "was lost"),
        (wait_for_a_slow_job, "held up in a bundle"),
        (bundle_retries, "shared a bundle in attempt"),
    ],
)
def test_a_planted_bug_is_found(monkeypatch, plant, symptom):
    """`symptom` is part of the message with which some seed must fail."""
    plant(monkeypatch)

    with pytest.raises(Violation, match=symptom):
        for seed in range(40):
            queue_scenario.run(seed)
