"""An event loop in its own thread, for callers that have none (neumann.sync).

Any thread except the loop's own may submit a coroutine, and blocks until it has returned or raised.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import threading
from collections.abc import Coroutine, Iterator
from typing import Any, Generic, TypeVar
from weakref import WeakValueDictionary

from neumann.errors import BadInput, OutcomeUnknown, Unavailable

if sys.platform == "win32":  # only clients run there
    from asyncio import new_event_loop
else:
    from uvloop import new_event_loop

_T = TypeVar("_T")
_CANCEL_S = 1.0


class LoopThread:
    """Runs from its creation until `close`. It does not keep the process alive."""

    def __init__(self, name: str) -> None:
        gevent = sys.modules.get("gevent.monkey")
        if gevent is not None and gevent.is_module_patched("threading"):
            raise Unavailable(
                "neumann.sync needs real threads, and gevent has replaced them",
                remedy="gevent.monkey.patch_all(thread=False), or another kind of worker",
            )
        self._loop = new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name=name, daemon=True)
        self._thread.start()

    @property
    def is_alive(self) -> bool:
        """Whether the thread runs. It does not in a forked child, and its loop must not be touched there."""
        return self._thread.is_alive()

    def run(self, work: Coroutine[Any, Any, _T]) -> _T:
        """Run the coroutine and return its result. If the waiting thread is interrupted, it is cancelled."""
        if threading.current_thread() is self._thread:  # it would wait for itself
            work.close()
            raise BadInput(
                "the sync store can't be called from its own thread",
                remedy="call it from another thread, not from a log handler or a finalizer",
            )
        call = _Call(work)
        try:
            self._loop.call_soon_threadsafe(call.start)
            call.finished.acquire()
        except BaseException:
            if not self._loop.is_closed():
                self._loop.call_soon_threadsafe(call.cancel)
                raise
            work.close()
            raise _closed() from None
        if call.task.cancelled():
            raise _closed()
        return call.task.result()

    def close(self) -> None:
        """End the loop and its thread. Calls that other threads still wait for fail."""
        self.run(_cancel_other_tasks())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


class _Call(Generic[_T]):
    """A coroutine submitted to the loop. A bare lock wakes the caller sooner than a concurrent Future."""

    def __init__(self, work: Coroutine[Any, Any, _T]) -> None:
        self.task: asyncio.Task[_T]
        self.finished = threading.Lock()
        self.finished.acquire()
        self._work = work

    def start(self) -> None:
        self.task = asyncio.get_running_loop().create_task(self._work)
        self.task.add_done_callback(lambda _: self.finished.release())

    def cancel(self) -> None:
        if hasattr(self, "task"):
            self.task.cancel()
            self.task.add_done_callback(lambda task: task.cancelled() or task.exception())


async def _cancel_other_tasks() -> None:
    if others := asyncio.all_tasks() - {asyncio.current_task()}:
        for task in others:
            task.cancel()
        await asyncio.wait(others, timeout=_CANCEL_S)
    await asyncio.get_running_loop().shutdown_asyncgens()


def _closed() -> OutcomeUnknown:
    return OutcomeUnknown("the store was closed during this call", remedy="close it after its last use")


class Turns:
    """One mutex for each name that is in use, so that threads update a row one after another."""

    def __init__(self) -> None:
        self._guard = threading.Lock()
        self._mutexes: WeakValueDictionary[str, threading.RLock] = WeakValueDictionary()
        self._held: set[tuple[int, str]] = set()

    @contextlib.contextmanager
    def turn(self, name: str) -> Iterator[None]:
        """Hold the mutex of this name. BadInput if this thread holds it already."""
        holder = threading.get_ident(), name
        if holder in self._held:
            raise BadInput(f"the update function of {name} can't update that row itself")
        with self._guard:
            mutex = self._mutexes.setdefault(name, threading.RLock())
        with mutex:
            self._held.add(holder)
            try:
                yield
            finally:
                self._held.discard(holder)
