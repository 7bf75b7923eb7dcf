"""Warns when the function of a transaction calls its store directly, so that the call escapes the commit.

The typical mistake is `db.put(...)` instead of `tx.put(...)`. A transaction runs its function inside a
`FunctionRun`, and the store's methods look for one with `warn_in_transaction`.
"""

from __future__ import annotations

import asyncio
import inspect
from contextvars import ContextVar

from neumann.client.context import Context
from neumann.env.identity import thread_id

_ESCAPE_WARNING = (
    "%s:%s calls the store inside transact, but that call is not part of the transaction: its reads are not "
    "checked for conflicts, and its writes take effect at every run, even without a commit; "
    "use tx, tx.table or tx.queue, or move the call out of the function"
)
_LIBRARIES = ("neumann", "contextlib", "asyncio")
"""The packages whose stack frames are skipped to find the application's call."""
_runs: ContextVar[tuple[FunctionRun, ...]] = ContextVar("neumann.transactions", default=())
enclosing_runs = _runs.get
"""Returns the runs that enclose the current code. The result is empty outside transactions.

Hot path: a cached get tests this first, which saves it the Python call of `warn_in_transaction`.
"""


class FunctionRun:
    """A context manager that marks one run of a transaction's function.

    Attributes:
        context: Identifies the store of the transaction.
        owner: The thread and task that run the function, or None afterwards. Tasks and threads that the
            function starts inherit the context variable, so this tells them apart.
    """

    def __init__(self, context: Context) -> None:
        self.context = context
        self.owner = _thread_and_task()

    def __enter__(self) -> None:
        self._token = _runs.set((*enclosing_runs(), self))

    def __exit__(self, kind: object, *_: object) -> None:
        self.owner = None
        if kind is not GeneratorExit:  # The garbage collector closes a coroutine in another context.
            _runs.reset(self._token)


def warn_in_transaction(context: Context) -> None:
    """Warn if the caller is inside a transaction of the store with this context, once per call site.

    Call this in each public method that uses the store's rows, jobs or locks.
    """
    for run in enclosing_runs():
        if run.context is context and run.owner == _thread_and_task():
            context.warnings.once(_ESCAPE_WARNING, *_application_call_site())


def _thread_and_task() -> object:
    try:
        return thread_id(), asyncio.current_task()
    except RuntimeError:  # This thread has no event loop.
        return thread_id(), None


def _application_call_site() -> tuple[str, int]:
    """Return the file and the line of the innermost frame of the application."""
    frame = inspect.currentframe()
    assert frame is not None
    while frame.f_back is not None and frame.f_globals.get("__name__", "").partition(".")[0] in _LIBRARIES:
        frame = frame.f_back
    return frame.f_code.co_filename, frame.f_lineno
