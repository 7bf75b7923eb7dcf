"""The doors to the operating system: disk, network, helper process, commands, clock, randomness.

A node reaches the outside only through one `Env`. So tests/sim can run a whole node on a second
implementation of each door: a virtual clock, a simulated network, a disk that loses unsynced writes. Timers
and tasks are asyncio's; in the simulation the event loop itself is virtual.

env/doors.py has `Env` and the protocols; the other modules have the real doors, and runtime.py joins them.
"""

from __future__ import annotations

from neumann.env.doors import (
    Clock,
    CommandEnd,
    Disk,
    DoneCallback,
    Entropy,
    Env,
    File,
    Files,
    FileStat,
    Jobs,
    Lane,
    Net,
    PeerHandler,
)

__all__ = [
    "Clock",
    "CommandEnd",
    "Disk",
    "DoneCallback",
    "Entropy",
    "Env",
    "File",
    "FileStat",
    "Files",
    "Jobs",
    "Lane",
    "Net",
    "PeerHandler",
]
