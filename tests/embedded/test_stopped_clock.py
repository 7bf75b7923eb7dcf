"""Stores work under freezegun and time-machine, with which applications stop the clock in their tests."""

import asyncio
import sys
from datetime import UTC, datetime
from pathlib import Path

import freezegun
import pytest
import time_machine

import neumann.sync
from neumann.errors import RefusedByState
from tests.support.cluster import run

pytestmark = pytest.mark.integration

APPLICATION = Path(__file__).with_name("stopped_clock_app.py")
MORNING = datetime(2024, 1, 15, 9, 30, tzinfo=UTC)


@pytest.mark.parametrize(
    ("tool", "first_clock"),
    [
        pytest.param("freezegun", "real", marks=pytest.mark.release),
        ("freezegun", "stopped"),
        pytest.param("time-machine", "stopped", marks=pytest.mark.release),
    ],
)
def test_an_application(tmp_path, tool, first_clock):
    """stopped_clock_app.py has the assertions. `first_clock` is the clock during its first use of a store."""
    ended = run(["env", "-C", tmp_path, sys.executable, APPLICATION, tool, first_clock])
    assert (ended.code, ended.err) == (0, "")


def run_due_jobs(queue):
    done = []
    queue.work(lambda job: done.append(job.value), until_empty=True)
    return done


def test_the_jobs_of_another_store_are_due(tmp_path):
    with time_machine.travel(MORNING, tick=False):
        with neumann.sync.open(tmp_path, timeout_s=60) as db:
            db.transact(lambda tx: [tx.queue("mail").put(number) for number in range(2000)])
        with neumann.sync.open(tmp_path, timeout_s=60) as db:
            assert db.queue("mail").counts().waiting == 2000


def test_a_job_is_due_after_exactly_its_delay(tmp_path):
    with time_machine.travel(MORNING, tick=False) as clock, neumann.sync.open(tmp_path, timeout_s=60) as db:
        queue = db.queue("mail")
        for _ in range(20):  # The node rounds each time differently.
            queue.put("now")
            queue.put("later", delay_s=60)
            assert run_due_jobs(queue) == ["now"]
            clock.shift(59)
            assert run_due_jobs(queue) == []
            clock.shift(1)
            assert run_due_jobs(queue) == ["later"]


def test_a_store_that_is_open_already_keeps_its_connection(tmp_path):
    with neumann.sync.open(tmp_path, shared=True, timeout_s=60) as db:
        db.put("t", "k", 0)
        transport = db.transport.inner
        loop = db.transport.runner.thread.loop
        link = transport.link_to_follow(loop)

        with freezegun.freeze_time(MORNING):
            for number in range(20):
                db.put("t", "k", number)

        assert link is not None
        assert transport.link_to_follow(loop) is link


def test_a_node_on_an_event_loop_without_timers_is_refused_and_does_not_hang(tmp_path):
    async def use():
        async with neumann.open(tmp_path) as db:
            await db.put("t", "k", 1)

    with freezegun.freeze_time(MORNING), pytest.raises(RefusedByState, match="real_asyncio=True"):
        asyncio.run(use())
    with freezegun.freeze_time(MORNING, real_asyncio=True):
        asyncio.run(use())
