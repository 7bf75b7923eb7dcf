"""Declares each small file of a data directory: its path, its decoder, and what its corruption means.

`read_small_file` (env/files.py) takes these declarations, and `verify-checksums` derives its list from them.
docs/internals/format.md describes the files. Those without a checksum are not here, such as `lock`.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from neumann.format import clock_readings, expiry_note, journal, names, node_files, restored
from neumann.format.names import RAFT, SCRATCH, STORE, Paths


class Verified(Enum):
    """When `verify-checksums` decodes a file."""

    ALWAYS = auto()
    UNLESS_BLANK = auto()
    """For a file that is not synced, and that a loss of power or a full disk can leave empty or zeroed."""
    NEVER = auto()
    """For a cache that is not synced, so that a loss of power may leave a healthy node any part of it."""


@dataclass(frozen=True, slots=True)
class SmallFile[Content]:
    """A file that is read as a whole, and has a checksum.

    Attributes:
        name: Its path, relative to the data directory.
        decode: Takes its bytes, and its path for errors.
        decode_slot: Decodes one slot, if the file has two (record.py).
        is_fact: Whether nothing can replace it. The node writes any other file again.
        ignores_corruption: Whether a read takes a corrupt file for a missing one. Otherwise the read raises,
            and its caller fails, logs the consequence, or assumes the worst.
    """

    name: str
    decode: Callable[[bytes, str], Content]
    decode_slot: Callable[[bytes, int, str], object] | None = None
    is_fact: bool = False
    ignores_corruption: bool = False
    verified: Verified = Verified.ALWAYS

    def path(self, paths: Paths) -> str:
        return f"{paths.root}/{self.name}"


IDENTITY = SmallFile(f"{RAFT}/{names.IDENTITY}", node_files.decode_identity, is_fact=True)
VOTE = SmallFile(f"{RAFT}/{names.VOTE}", node_files.decode_vote, node_files.decode_vote_slot, is_fact=True)
SYNC_MARK = SmallFile(
    f"{RAFT}/{names.SYNC_MARK}", node_files.decode_mark, node_files.decode_mark_slot, is_fact=True
)
# Without this fact, a restore is not recognized as a repetition, and `verify-checksums` compares no rows.
RESTORED = SmallFile(f"{RAFT}/{names.RESTORED}", restored.decode, is_fact=True, ignores_corruption=True)
DIVERGED = SmallFile(f"{RAFT}/{names.DIVERGED}", node_files.decode_diverged, is_fact=True)
JOURNAL = SmallFile(names.RESTORE_JOURNAL, journal.decode, is_fact=True)
RIVALS = SmallFile(f"{RAFT}/{names.RIVALS}", node_files.decode_note, is_fact=True)

ARCHIVED = SmallFile(f"{RAFT}/{names.ARCHIVED}", node_files.decode_note, ignores_corruption=True)
GAP = SmallFile(f"{RAFT}/{names.GAP}", node_files.decode_note)
RESTORABLE = SmallFile(f"{RAFT}/{names.RESTORABLE}", node_files.decode_note)
SKIPPED = SmallFile(f"{RAFT}/{names.SKIPPED}", node_files.decode_skipped)
COMMITTED = SmallFile(
    f"{RAFT}/{names.COMMITTED}", node_files.decode_committed, verified=Verified.UNLESS_BLANK
)
RAFT_PAIR = SmallFile(f"{RAFT}/{names.PAIR}", node_files.decode_note, ignores_corruption=True)
STORE_PAIR = SmallFile(f"{STORE}/{names.PAIR}", node_files.decode_note, ignores_corruption=True)

EXPIRY = SmallFile(f"{RAFT}/{names.EXPIRY}", expiry_note.decode, verified=Verified.NEVER)
CLOCK = SmallFile(f"{RAFT}/{names.CLOCK}", clock_readings.decode, verified=Verified.NEVER)
DOWNLOADED = SmallFile(
    f"{SCRATCH}/{names.DOWNLOADED}", node_files.decode_note, ignores_corruption=True, verified=Verified.NEVER
)

FILES: tuple[SmallFile[Any], ...] = tuple(
    value for value in tuple(globals().values()) if isinstance(value, SmallFile)
)
"""All files that are declared above, in that order."""
