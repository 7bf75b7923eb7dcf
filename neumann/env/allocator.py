"""Makes the C library return large buffers to the operating system when they are freed."""

from __future__ import annotations

import contextlib
import os

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3
_BUFFER_BYTES_MAX = 1024 * 1024


def stop_keeping_large_buffers() -> None:
    """By default, glibc keeps up to 64 MiB of freed memory for each thread that has used large buffers, so
    sixteen downloading threads can fill a container. The setting cannot be read or undone, so one that the
    operator has chosen is left alone."""
    tunables = os.environ.get("GLIBC_TUNABLES", "")
    for name in ("mmap_threshold", "trim_threshold"):
        if f"MALLOC_{name.upper()}_" in os.environ or f"glibc.malloc.{name}=" in tunables:
            return
    with contextlib.suppress(ImportError, OSError, AttributeError):  # Other C libraries have no such setting.
        import ctypes

        mallopt = ctypes.CDLL(None).mallopt
        mallopt(_M_MMAP_THRESHOLD, _BUFFER_BYTES_MAX)
        mallopt(_M_TRIM_THRESHOLD, 2 * _BUFFER_BYTES_MAX)
