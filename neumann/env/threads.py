"""Runs blocking work in a thread from which it can await coroutines on the caller's event loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError, Future
from typing import Any, TypeVar

T = TypeVar("T")


class Bridge:
    """One piece of blocking work. Create it on the event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._waiting: Future[Any] | None = None
        self._cancelled = threading.Event()

    async def run(self, work: Callable[[], T]) -> T:
        """If the caller is cancelled, the work ends at its next `wait`, without being waited for."""
        try:
            return await asyncio.to_thread(work)
        finally:
            self._cancelled.set()
            if self._waiting is not None:
                self._waiting.cancel()

    def wait(self, start: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """From the work's thread: run a coroutine on the loop, and return its result."""
        if self._cancelled.is_set():
            raise CancelledError

        async def started() -> T:
            return await start()

        waiting = asyncio.run_coroutine_threadsafe(started(), self._loop)
        self._waiting = waiting
        if self._cancelled.is_set():  # since the first test
            waiting.cancel()
        return waiting.result()
