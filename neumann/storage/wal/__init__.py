"""The write-ahead log of one node, which is synced before anything is acknowledged.

The log is a series of *segment* files. They hold *frames*, which are checksummed runs of entries. The event
loop stages frames in memory (log.py), and an I/O thread writes and syncs them, one batch at a time
(writer.py). At startup, recover.py reads the log back. The *sync mark*, a record of how far the log was
durable, alone decides whether a bad frame is a torn write or corruption (classify.py).

"The log" in docs/internals/decisions.md has the reasons for this design.
"""

from neumann.storage.wal.discover import Expected, LogFiles
from neumann.storage.wal.log import Log
from neumann.storage.wal.recover import Cut, Loss, Recovery, ShortOfManifest
from neumann.storage.wal.segment import SegmentInfo
from neumann.storage.wal.slots import TwoSlotFile
from neumann.storage.wal.writer import Drop, Synced, WriteBatch

__all__ = [
    "Cut",
    "Drop",
    "Expected",
    "Log",
    "LogFiles",
    "Loss",
    "Recovery",
    "SegmentInfo",
    "ShortOfManifest",
    "Synced",
    "TwoSlotFile",
    "WriteBatch",
]
