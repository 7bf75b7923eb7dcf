"""Runs blocking calls to a repository in threads, so that a request that hangs delays nothing else."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeVar

from neumann.env.files import is_full
from neumann.env.interfaces import Env, IoThread
from neumann.errors import NeumannError, Unavailable, repository_full

T = TypeVar("T")
_THREADS_MAX = 48
"""No call is repeated while this many threads are busy. Concurrent listings can take 16 of them at once."""
_SLOWEST_BYTES_PER_S = 256 * 1024


class Calls:
    """A pool of I/O threads for idempotent work.

    A thread cannot be interrupted, and a timeout short enough for the RPO would never let a slow link finish.
    So a call that takes too long is started again beside the first attempt, and the first result counts.
    `on_done` is called after each attempt.
    """

    def __init__(self, env: Env, on_done: Callable[[], None] = lambda: None) -> None:
        self._on_done = on_done
        self._env = env
        self._idle: list[IoThread] = []
        self._busy = 0
        self._is_closed = False

    async def run(self, work: Callable[[], T], patience_s: float, size: int = 0) -> T:
        """The result of `work`, which transfers about `size` bytes. Failures of the storage are raised as
        NeumannError."""
        [result] = await self.run_all([work], patience_s + size / _SLOWEST_BYTES_PER_S)
        return result

    async def run_all(self, works: Sequence[Callable[[], T]], patience_s: float) -> list[T]:
        """The results of concurrent calls, or the first of their errors. Slow calls are repeated one
        at a time, because in an outage they would otherwise take the threads that uploads need."""
        results: list[asyncio.Future[T]] = [asyncio.get_running_loop().create_future() for _ in works]
        try:
            for work, result in zip(works, results, strict=True):
                self._attempt(work, result)
            await asyncio.wait(results, timeout=patience_s)
            for work, result in zip(works, results, strict=True):
                while not result.done():
                    if self._busy < _THREADS_MAX:
                        self._attempt(work, result)
                    await asyncio.wait([result], timeout=patience_s)
            return [result.result() for result in results]
        finally:
            for result in results:
                if not result.cancel():
                    result.exception()  # asyncio would log an error that nobody has retrieved

    def _attempt(self, work: Callable[[], T], result: asyncio.Future[T]) -> None:
        io_thread = self._idle.pop() if self._idle else self._env.io_thread("protect")
        self._busy += 1
        io_thread.submit(work, partial(self._done, io_thread, result))

    def _done(
        self, io_thread: IoThread, result: asyncio.Future[Any], value: Any, error: BaseException | None
    ) -> None:
        self._busy -= 1
        self._on_done()
        if self._is_closed:
            io_thread.close()
        else:
            self._idle.append(io_thread)
        if result.done():
            return
        if error is None:
            result.set_result(value)
        else:
            result.set_exception(storage_error(error) if isinstance(error, OSError) else error)

    def close(self) -> None:
        """End the idle threads now, and the others when their calls return."""
        self._is_closed = True
        while self._idle:
            self._idle.pop().close()


def storage_error(error: OSError) -> NeumannError:
    """An error of the operating system, with the remedy for a repository."""
    where = f"{error.filename}: " if error.filename else ""
    if is_full(error):
        return repository_full(f"{where}{error.strerror}")
    remedy = "check that the repository is mounted and has free disk space"
    if isinstance(error, PermissionError):
        remedy = "give the user that runs neumann read and write permission in the repository"
    return Unavailable(f"{where}{error.strerror or error}", remedy=remedy)
