"""The write-ahead log of one node: segments of frames, synced before anything is acknowledged.

See decisions: The log. The event loop stages frames and never touches the disk. An I/O thread writes and
syncs what was staged, one batch at a time. After a crash, the sync mark alone decides what a bad frame means
(classify.py).
"""

from neumann.wal.find import Expected, LogFiles
from neumann.wal.log import Log
from neumann.wal.recover import Cut, Loss, Recovery, ShortOfManifest
from neumann.wal.segment import SegmentInfo
from neumann.wal.slots import TwoSlotFile
from neumann.wal.writer import Drop, Synced, WriteBatch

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
