"""Threads that wait for one row share an outage."""

import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from neumann.env.loop_thread import Turns
from neumann.errors import BackPressure, Unavailable

WAITERS = 4


def is_queued(thread):
    """Whether the thread is at the `with` statement that takes the lock."""
    frame = sys._current_frames()[thread]
    return frame.f_code.co_name == "held" and "count" in frame.f_locals


@pytest.mark.parametrize(("error", "attempts"), [(Unavailable, 1), (BackPressure, WAITERS)])
def test_waiters_share_a_timeout_but_no_other_error(error, attempts):
    turns, threads, entered = Turns(), [], []

    def update():
        threads.append(threading.get_ident())
        with turns.turn("t/k"):
            entered.append(1)
            raise error("no leader")

    with ThreadPoolExecutor(WAITERS) as pool:
        with turns.turn("t/k"):
            calls, deadline = [pool.submit(update) for _ in range(WAITERS)], time.monotonic() + 60
            while len(threads) < WAITERS or not all(map(is_queued, threads)):
                assert time.monotonic() < deadline
                time.sleep(0.01)
        assert [type(call.exception(60)) for call in calls] == [error] * WAITERS
    assert len(entered) == attempts
    with turns.turn("t/k"):  # a later call tries for itself
        pass
