"""The file `raft/clock`, in which a node notes its clock while log time is ahead of it.

node/replica/clock_readings.py maintains the file, and explains its purpose.
"""

from collections.abc import Sequence
from typing import NamedTuple

from neumann.format import record
from neumann.format.ids import Timeline

_MAGIC = b"NEUCLK01"


class ClockReading(NamedTuple):
    """The entries up to `last_index` were committed when the wall clock showed `wall_ns`.

    Log time was then `log_ns`.
    """

    last_index: int
    wall_ns: int
    log_ns: int


def encode(timeline: Timeline, readings: Sequence[ClockReading]) -> bytes:
    return record.encode(_MAGIC, [timeline, readings])


def decode(data: bytes, where: str) -> tuple[Timeline, list[ClockReading]]:
    """Decode the timeline and its readings, or raise Corrupt or FormatTooNew. `where` names the file."""
    timeline, readings = record.decode(_MAGIC, data, where)
    return Timeline(*timeline), [ClockReading(*reading) for reading in readings]
