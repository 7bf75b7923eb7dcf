"""The progress callback of long-running calls."""

from collections.abc import Callable

Progress = Callable[[int, int], None]
"""Called with (work done, total work). Each caller names its unit: bytes, files or log entries."""


def no_progress(done: int, total: int) -> None:
    """The default callback, which ignores the progress."""
