"""A few seeds of the simulation of queues, and the planted bugs that it must find."""

from collections import Counter

import pytest

from neumann.client.queues.delivery import Delivery
from neumann.client.queues.handler import TimeLimit
from neumann.client.queues.offers import DueRows
from neumann.client.rows import Put
from tests.campaigns.transactions import queue_scenario
from tests.sim.checkers.violation import Violation

pytestmark = pytest.mark.integration


def test_seeds_pass_and_repeat():
    reports = [queue_scenario.run(seed) for seed in range(3)]
    assert queue_scenario.run(0) == reports[0]
    totals = sum((Counter(report.counts) for report in reports), Counter())
    assert totals.keys() >= set(queue_scenario.EVENTS)


def never_withdraw(patch):
    async def withdraw(self):
        pass

    patch.setattr(DueRows, "withdraw", withdraw)


def complete_at_shutdown(patch):
    patch.setattr(Delivery, "put_back", lambda self, keep_position: self.end(None))


def use_an_attempt_at_shutdown(patch):
    patch.setattr(Delivery, "put_back", lambda self, keep_position: self.end(InterruptedError()))


def overwrite_a_unique_key(patch):
    def unconditional(table, key, value, if_absent, expires_in):
        return Put(table, key, value, expires_in=expires_in)

    patch.setattr("neumann.client.queues.unique_jobs.Put", unconditional)


def retry_together(patch):
    patch.setattr("neumann.client.queues.redelivery._SPREAD_LEASES", 0)


def ignore_the_time_limit(patch):
    patch.setattr(TimeLimit, "enforce", lambda self, call: call)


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
    ],
)
def test_a_planted_bug_is_found(monkeypatch, plant, symptom):
    plant(monkeypatch)
    with pytest.raises(Violation, match=symptom):
        for seed in range(40):
            queue_scenario.run(seed)
