"""Runs long background work at idle priority.

A process lowers its own priority. Its parent must not do that between fork and exec: the event loop waits for
the exec, and on a busy machine an idle child takes longer than an election timeout for it.

A running 0.4.0 or 0.5.0 calls `be_idle` by this path in the helpers that it starts.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time

_FREE_CPU_S = 0.75
"""Enough to start and to do a small job. An idle process on a busy machine would take minutes for that."""
_AUTOGROUP = "/proc/self/autogroup"
"""Linux shares the processors among sessions first, where no control group does."""
_idle = threading.Event()


def be_idle() -> None:
    """Lower this process to idle priority once it has used _FREE_CPU_S of CPU time.

    A high nice value is not enough. The kernel lets such a process finish its few milliseconds before it runs
    a server that has just got a packet, and a write takes many packets.
    """
    _idle.set()
    threading.Thread(target=_lower, name="priority", daemon=True).start()


def is_idle() -> bool:
    """Whether this process has that priority, or will get it."""
    return _idle.is_set()


def _lower() -> None:
    while (left_s := _FREE_CPU_S - time.process_time()) > 0:
        time.sleep(max(left_s, 0.05))
    if not hasattr(os, "sched_setscheduler"):  # macOS
        os.nice(19)
        return
    if os.getsid(0) == os.getpid():
        with contextlib.suppress(OSError), open(_AUTOGROUP, "w", encoding="ascii") as file:
            file.write("19")
    for thread in threading.enumerate():
        with contextlib.suppress(ProcessLookupError):  # it has just ended
            os.sched_setscheduler(thread.native_id or 0, os.SCHED_IDLE, os.sched_param(0))
