"""The leader's side of the archive: it runs the archiver, and refuses writes if that is too far behind.

The other functions here let a leader fetch segments that its own log lacks from other members.
"""

from __future__ import annotations

import asyncio
import posixpath
from collections.abc import Sequence
from functools import partial

from neumann.archive.archiver import Archiver, PeerSearch, Settings
from neumann.env.files import read_file
from neumann.errors import BackPressure, Corrupt, NeumannError, OutcomeUnknown, Unavailable, WrongHistory
from neumann.format import names
from neumann.format.history import History
from neumann.format.ids import VOTER, Member
from neumann.format.manifest import Archiving
from neumann.format.special import Archived, Break
from neumann.replica.applier import Applier
from neumann.replica.leader import Duties
from neumann.replica.proposer import Proposer
from neumann.snapshot.install import fetch_segment
from neumann.snapshot.segment_file import scan_segment
from neumann.upkeep.context import Context
from neumann.upkeep.repair import ReplicaRepair
from neumann.wal import SegmentInfo

_GATE_INTERVAL_NS = 100_000_000
_FIND_TIMEOUT_S = 5.0


class LeaderArchiving:
    """Runs the archiver while this node leads, and refuses writes beyond the limits in [wal] (R1)."""

    def __init__(self, context: Context, log: ReplicaLog) -> None:
        self.archiver = Archiver(context.env, context.paths, log)
        self._context = context
        self._log = log
        self._clock = context.env.clock
        self._task: asyncio.Task[None] | None = None
        self._ending: list[asyncio.Task[None]] = []  # cancelled, and still waiting for a killed command
        self._breaking: asyncio.Task[None] | None = None
        self._is_closed = False
        self._refusal: NeumannError | None = None
        self._judged_ns = -_GATE_INTERVAL_NS

    def update(self) -> None:
        """Start, wake or stop the archiver, after a change of the role or a new sealed segment."""
        if self._is_closed:
            return
        if self._context.leads and not self._is_left_out():
            if self._task is None or self._task.done():
                self._task = asyncio.get_running_loop().create_task(self.archiver.run())
            self.archiver.wake()
        elif self._task is not None:
            self._task.cancel()
            self._ending = [task for task in (*self._ending, self._task) if not task.done()]
            self._task = None

    def _is_left_out(self) -> bool:
        """Whether this timeline ended before anything of it was archived. It may be a trial's, and the
        archive that of the cluster which was copied."""
        through, history = self._log.archiving().through, self._log.history()
        return self._context.state.ended is not None and through <= history.base.index

    def gate(self) -> NeumannError | None:
        """Why client writes are refused because of the archive's lag, or None. Measured ten times a
        second."""
        now_ns = self._clock.monotonic_ns()
        if now_ns - self._judged_ns >= _GATE_INTERVAL_NS:
            self._judged_ns = now_ns
            self._refusal = self._judge()
        return self._refusal

    def _judge(self) -> NeumannError | None:
        own = self._context.config.wal
        if not self._log.archiving().on or not (own.archive_backlog_bytes_max or own.archive_lag_max_s):
            return None
        lag = self.archiver.lag()
        why = self.archiver.status.last_error or "archive_command has not ended yet"
        if 0 < own.archive_lag_max_s < lag.seconds:
            text = f"the archive is {lag.seconds:.1f} s behind, above the {own.archive_lag_max_s:g} s allowed"
            return BackPressure(f"{text}: {why}", remedy="writes go on by themselves when it catches up")
        if not 0 < own.archive_backlog_bytes_max < lag.bytes:
            return None
        text = f"{lag.bytes} bytes of log wait for the archive, above archive_backlog_bytes_max"
        if own.archive_backlog_action == "break":
            self._break(f"{text} {own.archive_backlog_bytes_max}")
            return None
        text = f"{text} {own.archive_backlog_bytes_max}: {why}"
        return BackPressure(text, remedy="writes go on by themselves when it catches up")

    def _break(self, reason: str) -> None:
        if self._context.leads and (self._breaking is None or self._breaking.done()):
            self._breaking = asyncio.get_running_loop().create_task(self.archiver.give_up_waiting(reason))

    async def close(self) -> None:
        """Stop the archiver. This kills a running archive_command."""
        self._is_closed = True
        tasks = [task for task in (self._task, self._breaking) if task is not None]
        for task in tasks:
            task.cancel()
        if tasks := tasks + self._ending:
            await asyncio.wait(tasks)
        self._log.close()


class ReplicaLog:
    """The replica's log as the archiver sees it (archive.archiver.ArchivedLog)."""

    def __init__(
        self, context: Context, repair: ReplicaRepair, proposer: Proposer, applier: Applier, duties: Duties
    ) -> None:
        self._context = context
        self._repair = repair
        self._proposer = proposer
        self._lag = applier.lag
        self._duties = duties
        self._lane = context.env.lane("archive")

    def settings(self) -> Settings:
        own = self._context.config.wal
        return Settings(own.archive_command, own.archive_command_timeout_s)

    def archiving(self) -> Archiving:
        return self._context.state.archiving

    def history(self) -> History:
        return self._context.store.manifest.history

    def first_retained_index(self) -> int:
        return self._context.wal.base.index + 1

    def sealed_segments(self, after_index: int) -> Sequence[SegmentInfo]:
        return sealed_segments(self._context, after_index)

    async def make_whole(self, path: str) -> bool:
        try:
            await self._lane.run(partial(self._repair.segments.read, posixpath.basename(path), path))
        except Corrupt as error:
            if not await self._repair.mend(error):
                raise
            return False
        return True

    def client_age_ns(self, after_index: int) -> int:
        clock = self._context.env.clock
        return self._lag.age_behind_ns(after_index, clock.wall_ns(), clock.monotonic_ns())

    def client_entries(self, after_index: int) -> int:
        return self._lag.entries_behind(after_index)

    async def search_peers(self, first_index: int, last_index: int) -> PeerSearch:
        """Ask all members for the sealed segment with entry `first_index`.

        This log may begin after that entry, if the node was installed from a snapshot. A segment from a peer
        is checked completely. The entry counts as lost only if every voter has answered that it lacks it: a
        silent voter may have it.

        Raises Corrupt or Unavailable if a peer has the segment, but it could not be fetched.
        """
        context, lane = self._context, self._lane
        peers = [m for m in context.raft.configuration.members if m.node_id != context.identity.node_id]
        answers = await asyncio.gather(*(_ask_for_segment(context, peer, first_index) for peer in peers))
        silent = [p.node_id for p, a in zip(peers, answers, strict=True) if a is None and p.role == VOTER]
        found = [(p, *a) for p, a in zip(peers, answers, strict=True) if a]
        for peer, name, size, begin, end in found:
            if begin <= first_index:
                path = f"{context.paths.scratch}/{name}"
                disk = context.env.disk
                await lane.run(partial(disk.make_dirs, context.paths.scratch))
                await fetch_segment(context.env.net, peer.address, disk, lane, path, name, size)
                await lane.run(partial(_check_segment, context, path, name, end))
                return PeerSearch(path, name, end)
        if silent:
            return PeerSearch(silent=tuple(silent))
        return PeerSearch(gone_through=min([last_index, *(begin - 1 for _, _, _, begin, _ in found)]))

    def force_snapshot(self) -> None:
        if self._context.leads and self._context.state.pause is None:
            self._duties.propose_marker(snapshot=True, asked=True)

    async def propose(self, special: Archived | Break) -> int:
        if not self._context.leads:
            raise OutcomeUnknown("this node does not lead any more")
        return await self._proposer.submit_special(special)

    def close(self) -> None:
        """Close the lane."""
        self._lane.close()


def find_segment(context: Context, cluster_id: bytes, timeline: str, index: int) -> list[object]:
    """Answer a leader that looks for entry `index`: [name, bytes, first index, last index] of the first
    sealed and committed segment that ends at `index` or later, or [].

    Raises WrongHistory for the leader of another cluster or timeline.
    """
    own = context.identity
    if (own.cluster_id, str(own.timeline)) != (cluster_id, timeline):
        raise WrongHistory(f"this node is of cluster {own.cluster_id.hex()} timeline {own.timeline}")
    for segment in sealed_segments(context, index - 1):
        return [segment.name, segment.bytes, segment.first_index, segment.last_index]
    return []


def sealed_segments(context: Context, after_index: int) -> Sequence[SegmentInfo]:
    """Sealed segments that end after `after_index`, and are committed and durable to their last entry."""
    through = min(context.raft.commit_index, context.raft.durable_index)
    return [s for s in context.wal.segments() if s.sealed and after_index < s.last_index <= through]


async def _ask_for_segment(
    context: Context, peer: Member, first: int
) -> tuple[str, int, int, int] | tuple[()] | None:
    """(name, bytes, first index, last index) of a segment, () if the peer has none, None if it is silent."""
    own = context.identity
    params: list[object] = [own.cluster_id, str(own.timeline), first]
    try:
        answer = await context.env.net.call(peer.address, "segment.find", params, _FIND_TIMEOUT_S)
    except (Unavailable, OutcomeUnknown):
        return None
    match answer:
        case (str() as name, int() as size, int() as begin, int() as end) if names.parse_segment(name) == (
            own.timeline,
            begin,
        ):
            return name, size, begin, end
        case () | []:
            return ()
    raise Corrupt(f"{peer.node_id} answered segment.find with {answer!r:.80}")


def _check_segment(context: Context, path: str, name: str, end: int) -> None:
    """Raise Corrupt unless the file is the named segment of this log and matches where this log begins."""
    found, own = scan_segment(read_file(context.env.disk, path), path, bodies=True), context.identity
    is_own = (found.header.cluster_id, found.header.timeline) == (own.cluster_id, own.timeline)
    base = context.wal.base
    if not is_own or found.last.index != end or (found.last.index == base.index and found.last != base):
        raise Corrupt(f"{path}: what a peer sent as {name} is not of this log")
