"""Tells a long job that bytes are arriving, even while none of its reads has finished.

On a slow link one read can take minutes, and those who wait for a restore must know that it has not stalled.
Nor may a node repeat such a read as if it hung.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from contextvars import ContextVar

_listeners: list[Callable[[], None]] = []
_call_listeners: ContextVar[tuple[Callable[[], None], ...]] = ContextVar("call_listeners", default=())


def note_received() -> None:
    """Some bytes have arrived from a repository."""
    for listener in (*_listeners, *_call_listeners.get()):
        listener()


def note_retry() -> None:
    """A failed request will be repeated. The job is still alive, but its call has made no progress."""
    for listener in tuple(_listeners):
        listener()


@contextlib.contextmanager
def listening(listener: Callable[[], None]) -> Iterator[None]:
    """Call `listener` whenever this process receives bytes, or retries a request. Any thread may call it, and
    it must not raise."""
    _listeners.append(listener)
    try:
        yield
    finally:
        _listeners.remove(listener)


@contextlib.contextmanager
def listening_to_call(listener: Callable[[], None]) -> Iterator[None]:
    """Like `listening`, but only for the bytes that this block receives. A thread that works for the block
    must run in a copy of its context."""
    token = _call_listeners.set((*_call_listeners.get(), listener))
    try:
        yield
    finally:
        _call_listeners.reset(token)
