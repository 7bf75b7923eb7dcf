"""Runs a blocking call in another thread, for tests that end the call from outside."""

import threading
from concurrent.futures import Future

WAIT_S = 30  # How long a test waits for something that must happen.


def in_background(function):
    """Start `function` in a thread, and return a Future of its result or exception.

    The thread is a daemon, so that a call which never ends fails the test instead of blocking it.
    """
    outcome = Future()

    def run():
        try:
            outcome.set_result(function())
        except BaseException as error:
            outcome.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return outcome
