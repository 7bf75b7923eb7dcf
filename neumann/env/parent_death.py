"""Ends a helper process when its parent dies, even in the middle of a job.

A helper writes under its parent's lock of the data directory. The next owner of that lock uses the same
temporary names, so a helper that survived could give that owner's half-written file the name of a table.
"""

from __future__ import annotations

import os
import select
import signal
import sys
import threading
import time

_PR_SET_PDEATHSIG = 1
_POLL_S = 0.05
"""Less than a new node needs to start a helper of its own."""


def exit_with_parent(channel: int) -> None:
    """Call this before the first job. `channel` is the descriptor of a socket to the parent."""
    if not _request_kill_signal():
        threading.Thread(target=_watch, args=(os.getppid(),), name="parent", daemon=True).start()
    if _is_closed(channel):  # the parent has died already, and may have left a job in the socket
        os._exit(0)


def _request_kill_signal() -> bool:
    """Ask the kernel for SIGKILL when the thread that started this process ends. False if it can't do that.

    Unlike a thread, the signal also stops in time a helper that gets little CPU."""
    if sys.platform != "linux":
        return False
    try:
        import ctypes

        return bool(ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL)) == 0)
    except (ImportError, OSError):  # this Python was built without ctypes, or is linked statically
        return False


def _watch(parent: int) -> None:
    """The channel would not tell, because a forked child of the parent may keep it open."""
    while os.getppid() == parent:
        time.sleep(_POLL_S)
    os._exit(0)


def _is_closed(channel: int) -> bool:
    poller = select.poll()
    poller.register(channel, select.POLLIN)
    return any(events & select.POLLHUP for _, events in poller.poll(0))
