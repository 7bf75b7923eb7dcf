"""Tells an outage of a repository from other failures, and lets a long job outlast one of an object store.

botocore's own retries may end within half a second. That suits a node, which repeats its work anyway and must
report a failure soon. It also suits a store that has never answered, whose address is probably wrong.
"""

import errno
import threading
import time
from collections.abc import Callable
from contextvars import ContextVar

from neumann.backends.activity import note_retry
from neumann.env.files import is_full
from neumann.env.loggers import get_logger
from neumann.error_flags import OUTAGE
from neumann.errors import NeumannError, Unavailable, repository_full

OUTAGE_S = 60.0
_FIRST_PAUSE_S, _PAUSE_S_MAX = 0.25, 4.0
_LOG_INTERVAL_S = 10.0
_log = get_logger("neumann.s3")

_OUTAGE_ERRNOS = frozenset(
    {
        errno.EIO,
        errno.ESTALE,
        errno.ETIMEDOUT,
        errno.ENOTCONN,
        errno.ECONNABORTED,
        errno.ECONNREFUSED,
        errno.ECONNRESET,
        errno.EHOSTDOWN,
        errno.EHOSTUNREACH,
        errno.ENETDOWN,
        errno.ENETUNREACH,
    }
)
"""How a network file system reports that its server is away."""

abandoned: ContextVar[threading.Event] = ContextVar("abandoned")
"""In a worker thread, the event that ends its retries because its result is no longer wanted."""


def is_outage(error: BaseException | None) -> bool:
    """Return whether this error, or the one that it was raised from, may end without an operator.

    A wrong key, denied access and a missing or full repository are no outages.
    """
    if isinstance(error, OSError):
        return error.errno in _OUTAGE_ERRNOS
    if isinstance(error, NeumannError):
        return bool(error.detail.get(OUTAGE)) or is_outage(error.__cause__)
    return False


def storage_error(error: OSError) -> NeumannError:
    """Convert an error of the operating system into one with a remedy for the repository."""
    where = f"{error.filename}: " if error.filename else ""
    if is_full(error):
        return repository_full(f"{where}{error.strerror}")
    remedy = "check that the repository is mounted and has free disk space"
    if isinstance(error, PermissionError):
        remedy = "give the user that runs neumann read and write permission in the repository"
    return Unavailable(f"{where}{error.strerror or error}", remedy=remedy, detail={OUTAGE: is_outage(error)})


class Transient(Unavailable):
    """A failure that a retry may fix. The callers of `Retries.run` get a plain Unavailable instead."""


class Retries:
    """Repeats failed requests for `limit_s`, which is 0 by default. Any number of threads may share it."""

    def __init__(self) -> None:
        self.limit_s = 0.0
        # The stores that have responded, and have not used up the time limit since.
        self._responsive_stores: set[str] = set()
        self._next_log_s = 0.0

    def run[T](self, store: str, request: Callable[[], T]) -> T:
        """Return the result of `request`, and repeat it with exponential backoff while it raises Transient.

        Raises Unavailable once `limit_s` has passed since the first failure, or if the request is abandoned.
        If the object store `store` has not responded before, there is no retry.
        """
        deadline_s, pause_s = None, _FIRST_PAUSE_S
        while True:
            try:
                result = request()
            except Transient as error:
                deadline_s = deadline_s or time.monotonic() + self.limit_s
                remaining_s = deadline_s - time.monotonic()
                if remaining_s <= 0:  # the queued requests must not each wait as long again
                    self._responsive_stores.discard(store)
                if store not in self._responsive_stores or not self._pause(error, pause_s, remaining_s):
                    raise Unavailable(error.message, remedy=error.remedy, detail={OUTAGE: True}) from None
                pause_s = min(2 * pause_s, _PAUSE_S_MAX)
            else:
                self._responsive_stores.add(store)
                return result

    def _pause(self, error: Transient, pause_s: float, remaining_s: float) -> bool:
        """Wait for the next attempt. Return False if the request is abandoned before or during the wait."""
        stop = abandoned.get(threading.Event())
        if stop.is_set():
            return False

        if (now_s := time.monotonic()) >= self._next_log_s:
            self._next_log_s = now_s + _LOG_INTERVAL_S
            _log.warning("%s; retrying for up to %.0f s", error.message, remaining_s)
        note_retry()  # an application that waits for this restore must not give up before it does
        return not stop.wait(min(pause_s, remaining_s))
