"""Features of Linux that some builds of Python lack.

A Python that was compiled against old headers, such as conda-forge's, omits them even where the kernel and
the C library have them. This module then supplies the constant, or calls the C library through ctypes, which
is imported only at the first use.
"""

import functools
import os
import socket
import sys
from collections.abc import Callable
from typing import Any

_IS_LINUX = sys.platform == "linux"

# These numbers are the same on every architecture of Linux.
_RWF_NOWAIT = 8
_MFD_CLOEXEC = 1
TCP_NOTSENT_LOWAT: int | None = getattr(socket, "TCP_NOTSENT_LOWAT", 25 if _IS_LINUX else None)
"""The socket option that limits unsent data, or None if this system has none."""

type _Reader = Callable[[int, bytearray, int], int]


def read_cached(fd: int, buffer: bytearray, offset: int) -> int:
    """Read into `buffer` from the page cache, without waiting for the disk. Return the number of bytes.

    That is 0 if they are not cached, if the system can't read like this, and after any other error.
    """
    return _cached_reader()(fd, buffer, offset)


def prepare_cached_reads() -> None:
    """Import now what `read_cached` needs."""
    _cached_reader()


@functools.cache
def _cached_reader() -> _Reader:
    """Choose how `read_cached` reads: through Python, through the C library, or not at all."""
    if hasattr(os, "RWF_NOWAIT"):
        return _read_through_python

    # The offset of glibc's preadv2 may have 32 bits. musl has only that name, always with 64 bits.
    preadv2 = _libc_function("preadv64v2") or _libc_function("preadv2")
    if preadv2 is None:
        return lambda fd, buffer, offset: 0

    from ctypes import addressof, c_char, c_int, c_int64, c_size_t, c_ssize_t

    iovec = c_size_t * 2  # an address and a length
    preadv2.argtypes = [c_int, iovec, c_int, c_int64, c_int]
    preadv2.restype = c_ssize_t

    def read_through_libc(fd: int, buffer: bytearray, offset: int) -> int:
        if not buffer:
            return 0
        start = c_char.from_buffer(buffer)  # While this exists, the buffer can't move.
        count: int = preadv2(fd, iovec(addressof(start), len(buffer)), 1, offset, _RWF_NOWAIT)
        return max(count, 0)

    return read_through_libc


def _read_through_python(fd: int, buffer: bytearray, offset: int) -> int:
    try:
        return os.preadv(fd, [buffer], offset, _RWF_NOWAIT)
    except OSError:
        return 0


def create_memory_file(name: str) -> int | None:
    """Return the descriptor of a new file in memory, or None if the system can't create one.

    The file has no path, and `name` appears only in /proc. The descriptor is closed on exec.
    """
    if hasattr(os, "memfd_create"):
        try:
            return os.memfd_create(name, _MFD_CLOEXEC)
        except OSError:  # A sandbox may forbid the call.
            return None

    memfd_create = _libc_function("memfd_create")
    fd: int = -1 if memfd_create is None else memfd_create(name.encode(), _MFD_CLOEXEC)
    return fd if fd >= 0 else None


def _libc_function(name: str) -> Any:
    """Return a function of Linux's C library, or None if it is unavailable."""
    if not _IS_LINUX:
        return None
    try:
        import ctypes

        return ctypes.CDLL(None)[name]
    except ImportError, OSError, AttributeError:  # It needs ctypes, dynamic linking and a recent library.
        return None
