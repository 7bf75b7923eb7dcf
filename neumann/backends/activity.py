"""Tells a long job that bytes are arriving, even while none of its reads has finished.

On a slow link one read can take minutes, and those who wait for a restore must know that it has not stalled.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

_listeners: list[Callable[[], None]] = []


def note_received() -> None:
    """Some bytes have arrived from a repository."""
    for listener in _listeners.copy():
        listener()


@contextlib.contextmanager
def listening(listener: Callable[[], None]) -> Iterator[None]:
    """Call `listener` whenever this process receives bytes. Any thread may call it, and it must not raise."""
    _listeners.append(listener)
    try:
        yield
    finally:
        _listeners.remove(listener)
