"""Runs a call beside the test."""

import threading
from concurrent.futures import Future

WAIT_S = 30


def in_background(function):
    """A daemon thread runs it, so that a call which never ends fails the test instead of blocking it."""
    outcome = Future()

    def run():
        try:
            outcome.set_result(function())
        except BaseException as error:
            outcome.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return outcome
