"""The note `raft/expiry`: the expiry records that end first. replica/expiry_note.py maintains it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from neumann.format import record
from neumann.format.command import read_expiry_record
from neumann.format.history import History
from neumann.format.ids import Timeline
from neumann.format.table import Columns, Version

_MAGIC = b"NEUEXP01"
_RECORDS_MAX = 10_000
_NEVER_NS = 2**64 - 1

Lifetime = tuple[int, int, int]
"""The log time at which a record ends, the revision from which it counts, and its duration in nanoseconds."""


def lifetime_of(version: Version, history: History) -> Lifetime | None:
    """The lifetime of a record. None for a tombstone, and for a value that is not a record."""
    packed, revision, written_ns = version
    expiring = read_expiry_record(packed) if packed else None
    if expiring is None:
        return None
    revision, start_ns = expiring.start(revision, written_ns)
    due_ns = expiring.due_ns(written_ns)
    return due_ns + history.undone_ns(start_ns), revision, due_ns - start_ns


@dataclass
class Note:
    """All records of the state at `index` that end before `horizon_ns`, by their addresses."""

    index: int
    horizon_ns: int = _NEVER_NS
    lifetimes: dict[str, Lifetime] = field(default_factory=dict)

    def put(self, address: str, lifetime: Lifetime | None) -> None:
        """Replace what is noted about a record."""
        if lifetime is None or lifetime[0] >= self.horizon_ns:
            self.lifetimes.pop(address, None)
            return
        self.lifetimes[address] = lifetime
        if len(self.lifetimes) > 2 * _RECORDS_MAX:
            self.trim()

    def trim(self) -> None:
        """Lower the horizon until the note is within its limit."""
        if len(self.lifetimes) > _RECORDS_MAX:
            self.horizon_ns = sorted(ends_ns for ends_ns, _, _ in self.lifetimes.values())[_RECORDS_MAX]
            self.lifetimes = {
                address: lifetime
                for address, lifetime in self.lifetimes.items()
                if lifetime[0] < self.horizon_ns
            }

    def advance(self, index: int, runs: Iterable[Columns], history: History) -> None:
        """Move to a later index. `runs` include the newest version of each record that changed until then."""
        for run in runs:
            for position, address in enumerate(run.keys):
                if run.revisions[position] > self.index:
                    self.put(address, lifetime_of(run.version(position), history))
        self.index = index


def encode(timeline: Timeline, note: Note) -> bytes:
    return record.encode(_MAGIC, [timeline, note.index, note.horizon_ns, note.lifetimes])


def decode(data: bytes, where: str) -> tuple[Timeline, Note]:
    """The note and its timeline. Corrupt or FormatTooNew names `where`."""
    timeline, index, horizon_ns, lifetimes = record.decode(_MAGIC, data, where)
    return Timeline(*timeline), Note(index, horizon_ns, lifetimes)
