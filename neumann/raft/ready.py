"""The core's one output, and the box that collects it between two calls of `ready`."""

from __future__ import annotations

from typing import NamedTuple

from neumann.format.fields import make
from neumann.format.frame import Frame
from neumann.format.ids import Candidate
from neumann.format.message import Message, SnapshotOffer

Addressed = tuple[str, Message]
"""(node id of the receiver, message)."""


class Ready(NamedTuple):
    """Everything to do since the last one. Each thing comes out exactly once.

    vote                 (term, voted_for): write it durably to both slots, then call `vote_persisted`
    truncate_after       cut the local log after this index, before appending `frames`
    frames               append to the local log, sync, then call `persisted` with the last one's end and
                         `truncations`
    truncations          how often the log has been cut so far
    messages             send now, in parallel with the writes. An Append may name frames from `frames`
    messages_after_sync  send once `vote` and `frames` of this and of all earlier Readys are durable
    commit_index         entries up to here may be applied; never falls
    reads                (token, index): serve the read once `index` is applied
    lost_reads           tokens that will not be confirmed: reply "unavailable"
    need_snapshot        follower: fetch this from the leader, then call `installed`. It comes again with
                         each heartbeat until the log can continue; ignore it while fetching
    role_changed         the role, the term or the known leader changed. A new leader proposes its NOOP
    diverged             why this node has stopped permanently (R5); comes once
    """

    vote: tuple[int, Candidate] | None
    truncate_after: int | None
    frames: tuple[Frame, ...]
    truncations: int
    messages: tuple[Addressed, ...]
    messages_after_sync: tuple[Addressed, ...]
    commit_index: int
    reads: tuple[tuple[int, int], ...]
    lost_reads: tuple[int, ...]
    need_snapshot: SnapshotOffer | None
    role_changed: bool
    diverged: str | None


class Outbox:
    """Collects a Ready. `stored_index` is where the driver's log ends once it has done all that it was
    told. Each Ready carries `truncations`, and the report that its frames are durable gives it back
    (State.persisted)."""

    __slots__ = (
        "diverged",
        "frames",
        "lost_reads",
        "messages",
        "messages_after_sync",
        "need_snapshot",
        "reads",
        "stored_index",
        "truncate_after",
        "truncations",
        "vote",
    )

    def __init__(self, stored_index: int) -> None:
        self.stored_index = stored_index
        self.truncations = 0
        self._clear()

    def _clear(self) -> None:
        self.vote: tuple[int, Candidate] | None = None
        self.truncate_after: int | None = None
        self.frames: list[Frame] = []
        self.messages: list[Addressed] = []
        self.messages_after_sync: list[Addressed] = []
        self.reads: list[tuple[int, int]] = []
        self.lost_reads: list[int] = []
        self.need_snapshot: SnapshotOffer | None = None
        self.diverged: str | None = None

    def truncate(self, index: int) -> None:
        """Cut the log after `index`. Frames that were never handed out are simply dropped."""
        self.frames = [frame for frame in self.frames if frame.header.last_index <= index]
        self.truncations += 1
        if index < self.stored_index:
            self.truncate_after = self.stored_index = index

    def restart(self, index: int) -> None:
        """The driver itself replaced the log with an empty one at `index`."""
        self.frames = []
        self.truncate_after = None
        self.truncations += 1
        self.stored_index = index

    def take(self, commit_index: int, committed: bool, role_changed: bool) -> Ready | None:
        """Hand out what was collected, or None if there is nothing."""
        something = (
            self.messages
            or self.messages_after_sync
            or self.frames
            or committed
            or self.reads
            or self.vote is not None
            or self.truncate_after is not None
            or role_changed
            or self.lost_reads
            or self.need_snapshot is not None
            or self.diverged is not None
        )
        if not something:
            return None
        fields = (
            self.vote,
            self.truncate_after,
            tuple(self.frames),
            self.truncations,
            tuple(self.messages),
            tuple(self.messages_after_sync),
            commit_index,
            tuple(self.reads),
            tuple(self.lost_reads),
            self.need_snapshot,
            role_changed,
            self.diverged,
        )
        ready = make(Ready, fields)
        if self.frames:
            self.stored_index = self.frames[-1].header.last_index
        self._clear()
        return ready
