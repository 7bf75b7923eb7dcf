"""The backoff, RetryJob and FailJob over time and during faults. tests/contract/test_work.py has the basics.

`simulate(script)` runs `script(db, queue)` on a simulated cluster with a virtual clock.
"""

import asyncio
import math
import pickle
import shutil
import sys
from datetime import UTC, datetime, timedelta

import pytest
import time_machine

import neumann.sync
from neumann import FailJob, RetryJob, WorkResult
from neumann.errors import BadInput, LockLost, Unavailable
from neumann.format.command import EXPIRES_S_MAX
from tests.client.queues.simulating import simulate
from tests.support.cluster import must
from tests.support.pages import DOCS

HOUR_S = 3600


@pytest.mark.parametrize(
    ("backoff_s", "error", "delays_s"),
    [
        pytest.param(1000, KeyError(), [1000, 2000, HOUR_S, HOUR_S], id="doubles up to an hour"),
        pytest.param(6 * HOUR_S, KeyError(), [6 * HOUR_S] * 2, id="a longer one stays"),
        pytest.param(math.inf, KeyError(), [EXPIRES_S_MAX], id="endless"),
        pytest.param(10, RetryJob(), [10, 20], id="RetryJob without a delay"),
        pytest.param(10, RetryJob(timedelta(days=2)), [48 * HOUR_S] * 2, id="RetryJob with a delay"),
    ],
)
def test_the_delay_before_each_retry(tmp_path, backoff_s, error, delays_s):
    """Bug: a `backoff_s` of more than an hour was cut to an hour."""

    def fail(job):
        raise error

    def work():
        return queue.work(fail, backoff_s=backoff_s, attempts_max=10, until_empty=True)

    with neumann.sync.open(tmp_path) as db, time_machine.travel(datetime.now(UTC), tick=False) as clock:
        queue = db.queue("q")
        queue.put(1)
        assert work() == WorkResult(retried=1)

        for delay_s in delays_s:
            clock.shift(delay_s - 1)
            assert work() == WorkResult()
            clock.shift(2)
            assert work() == WorkResult(retried=1)


@pytest.mark.parametrize("choice", [RetryJob(timedelta(minutes=2), "busy"), FailJob("gone")], ids=repr)
def test_a_choice_can_come_from_a_process_pool(choice):
    copy = pickle.loads(pickle.dumps(choice))
    assert type(copy) is type(choice)
    assert vars(copy) == vars(choice)
    assert choice.reason in repr(copy)


@pytest.mark.parametrize("delay_s", ["120", "a reason", math.nan, math.inf, True])
def test_an_invalid_delay_is_refused_where_it_is_raised(delay_s):
    with pytest.raises(BadInput):
        RetryJob(delay_s)


def test_a_choice_is_obeyed_after_an_outage():
    async def script(db, queue):
        async def give_up(job):
            db.refusal = Unavailable("no leader")
            asyncio.get_running_loop().call_later(3, setattr, db, "refusal", None)
            raise FailJob("gone")

        await queue.put(1)

        assert await queue.work(give_up, until_empty=True) == WorkResult(failed=1)
        assert [job.attempts async for job in queue.failed()] == [1]

    simulate(script)


def test_take_reports_a_choice_that_it_could_not_obey():
    async def script(db, queue):
        job_id = await queue.put(1)

        with pytest.raises(LockLost):
            async with queue.take(lease_s=1):
                # The lease expires, which lets another client cancel the job.
                db.refusal = Unavailable("no leader")
                await asyncio.sleep(5)
                db.refusal = None
                assert await queue.cancel(job_id)
                raise RetryJob(0)

        assert not any(await queue.counts())

    simulate(script)


@pytest.mark.release("procedures")
def test_the_example_of_a_webhook_sender(tmp_path):
    example = shutil.copytree(DOCS / "examples/webhooks", tmp_path / "webhooks")
    python = ["env", "-C", example, sys.executable]

    assert "1 passed" in must([*python, "-m", "pytest", "--basetemp", tmp_path / "pytest"])
    assert must([*python, "sender.py", "data"]).strip() == repr(WorkResult())
