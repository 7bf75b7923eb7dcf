"""The write-ahead log of one node: segments of frames, synced before anything is acknowledged.

See decisions: The log. The event loop stages frames and never touches the disk. An I/O thread writes and
syncs what was staged, one batch at a time. After a crash, the sync mark alone decides what a bad frame means
(classify.py).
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
