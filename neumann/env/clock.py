"""The real clock, and real randomness."""

from __future__ import annotations

import secrets
import time
from functools import partial

_ELAPSED = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
"""A clock that keeps running during sleep. On macOS that is CLOCK_MONOTONIC; Windows has neither."""


class RealClock:
    """The system's functions without a wrapper, because each put reads the clock ten times."""

    wall_ns = staticmethod(time.time_ns)
    monotonic_ns = staticmethod(time.monotonic_ns)
    elapsed_ns = staticmethod(
        time.monotonic_ns if _ELAPSED is None else partial(time.clock_gettime_ns, _ELAPSED)
    )


class RealEntropy:
    """The operating system's source. Forked workers would inherit a generator, and draw the same delays."""

    def token(self, length: int) -> bytes:
        return secrets.token_bytes(length)

    def randrange(self, stop: int) -> int:
        return secrets.randbelow(stop)


def sleep(seconds: float) -> None:
    """Block this thread. Never call it on an event loop."""
    time.sleep(seconds)
