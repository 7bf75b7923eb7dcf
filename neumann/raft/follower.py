"""The follower's half of replication: match, truncate, append, acknowledge (Raft paper, figure 2).

The log consists of *frames*, which are runs of entries of one term. Logs are compared only at the ends of
frames, by index, term and *chain*, a checksum of the whole log up to there. The log's *base* is the point up
to which it was compacted. The leader numbers its heartbeats in *rounds*, and replies repeat the number.

If the leader's log contradicts this one and no later term explains it, the node has *diverged*: it stops, and
truncates nothing. See R5 in docs/internals/architecture.md, and "The log" in decisions.md.
"""

from neumann.format.fields import make
from neumann.format.frame import Frame
from neumann.format.ids import LogPoint
from neumann.format.message import Append, AppendReply, SnapshotOffer
from neumann.raft.reads import NO_ROUND
from neumann.raft.state import RaftState


class Follower:
    """Handles the messages of the current term's leader, and replies to them."""

    __slots__ = ("_round_acknowledged", "_state")

    def __init__(self, state: RaftState) -> None:
        self._state = state
        self._round_acknowledged = 0
        """The last round that got a reply ahead of a pending sync. One such reply per round is enough."""

    def new_leader(self) -> None:
        """Forget the acknowledged round, because each new leadership counts its rounds from the start."""
        self._round_acknowledged = 0

    def on_append(self, leader: str, message: Append) -> None:
        """Handle an Append from the current leader. The chain between its frames was already checked."""
        if not _well_formed(message):
            return

        state = self._state
        # `make` is a faster way to construct a named tuple.
        prev = make(LogPoint, (message.prev_index, message.prev_term, message.prev_chain))
        frames = message.frames
        if prev.index < state.log.base.index:
            # The message starts in the compacted part of this log. Skip the frames up to the base.
            frames = tuple(frame for frame in frames if frame.header.last_index > state.log.base.index)
            prev = state.log.base
            if frames and not self._continues_base(frames[0]):
                return
        elif not self._matches(leader, prev, message.round):
            return

        matched = self._append(prev, frames)
        if matched is not None:
            state.commit(min(message.commit_index, matched.index))
            self._acknowledge(leader, matched, message.round)

    def on_offer(self, leader: str, offer: SnapshotOffer) -> None:
        """Handle a snapshot offer: have the snapshot fetched, unless this log already covers it."""
        state = self._state
        point = LogPoint(offer.index, offer.snapshot_term, offer.chain)
        # A snapshot is committed, so a log that contains its last frame is committed up to there too.
        if point.index > state.commit_index and state.log.end_at(point.index) == point:
            state.commit(point.index)

        committed = state.log.end_at(state.commit_index)
        assert committed is not None
        if point.index <= state.commit_index:
            self._acknowledge(leader, committed, offer.round)
            return
        state.outbox.need_snapshot = offer
        self._refuse(leader, committed, offer.round)

    def report_contact(self) -> None:
        """Tell the leader that its data is arriving."""
        state = self._state
        # Without an Append to compare, only the committed part of this log is known to match the leader's.
        point = state.log.end_at(min(state.commit_index, state.durable_index))
        assert point is not None
        state.reply(state.leader, self._build_reply(point, NO_ROUND, ok=True))

    def reject_stale(self, sender: str) -> None:
        """Tell the leader of an earlier term about the current one, so that it steps down (etcd #8243)."""
        # Do not repeat the round. The sender may lead the current term too, and would mistake its old round
        # for one of this term.
        self._refuse(sender, self._state.log.last, NO_ROUND)

    def _continues_base(self, frame: Frame) -> bool:
        """Return whether `frame` directly follows the log's base. If not, the node has diverged.

        The base is committed, so one of the leader's frames must end there.
        """
        base = self._state.log.base
        if frame.header.first_index == base.index + 1 and frame.header.parent == base.chain:
            return True

        self._state.diverge(
            f"{self._state.leader} sent a frame {frame.header.first_index}.."
            f"{frame.header.last_index} that does not continue the log's base {base}"
        )
        return False

    def _matches(self, leader: str, prev: LogPoint, round_number: int) -> bool:
        """Return whether a local frame ends at `prev`. If none does, refuse the Append or diverge."""
        state = self._state
        log = state.log
        local = log.end_at(prev.index)
        if local == prev:
            return True

        # The refusal carries a hint: the last point at which the two logs may still agree.
        if prev.index > log.last.index:
            hint = log.end_before(log.last.index, prev.term)
        else:
            inside = local is None
            term = log.frame_containing(prev.index).term if local is None else local.term
            # Only an uncommitted entry of another term is an ordinary conflict.
            if term == prev.term or prev.index <= state.commit_index:
                state.diverge(
                    f"{leader} and this node disagree about entry {prev.index}: there it ends a "
                    f"frame of term {prev.term}, chain {prev.chain:08x}; here it is "
                    + (f"inside a frame of term {term}" if inside else f"{local}")
                )
                return False
            hint = log.end_before(log.previous_end(prev.index).index, prev.term)
        self._refuse(leader, hint or log.base, round_number)
        return False

    def _append(self, prev: LogPoint, frames: tuple[Frame, ...]) -> LogPoint | None:
        """Append the new ones among `frames`. Return the point up to which the logs match, or None.

        None means that the node has diverged. The log is truncated only where a frame of another term has the
        same index, so a delayed, shorter Append removes nothing (bug 17 in tests/known_bugs.py).
        """
        state = self._state
        for position, frame in enumerate(frames):
            header = frame.header
            if header.first_index <= state.log.last.index:
                local = state.log.frame_containing(header.first_index)
                assert local.first_index == header.first_index, "prev is a frame end of both"
                if (local.last_index, local.term, local.chain) == header.end:
                    continue  # This frame is already in the log.

                committed = header.first_index <= state.commit_index
                if committed or local.term == header.term:
                    state.diverge(
                        f"{state.leader} sent a frame {header.end} in place of {local}, which is "
                        + ("committed here" if committed else "of the same term")
                    )
                    return None
                state.truncate_after(header.first_index - 1)

            # This frame and all later ones are new.
            for new in frames[position:]:
                state.append(new)
            return state.log.last

        return frames[-1].header.end if frames else prev

    def _acknowledge(self, leader: str, matched: LogPoint, round_number: int) -> None:
        """Acknowledge the log up to `matched`, as soon as that part and the term are durable."""
        state = self._state
        reply = make(AppendReply, (state.term, True, matched.index, matched.term, round_number))
        is_vote_durable = state.vote_durable
        if is_vote_durable and matched.index <= state.durable_index:
            state.send(leader, reply)
            return
        state.send_after_sync(leader, reply)

        # The first message of a round also gets an immediate reply, for the part that is already durable. So
        # reads, and the leader's check for a quorum, do not wait for a disk.
        if is_vote_durable and round_number > self._round_acknowledged:
            self._round_acknowledged = round_number
            durable = state.durable_point
            state.send(
                leader, make(AppendReply, (state.term, True, durable.index, durable.term, round_number))
            )

    def _refuse(self, leader: str, hint: LogPoint, round_number: int) -> None:
        self._state.reply(leader, self._build_reply(hint, round_number, ok=False))

    def _build_reply(self, point: LogPoint, round_number: int, *, ok: bool) -> AppendReply:
        return AppendReply(self._state.term, ok, point.index, point.term, round_number)


def _well_formed(message: Append) -> bool:
    """Return whether the frames of an Append fit its other fields, as they do from a correct leader."""
    if not message.frames:
        return True
    first, last = message.frames[0].header, message.frames[-1].header
    return (
        first.first_index == message.prev_index + 1
        and first.parent == message.prev_chain
        and message.prev_term <= first.term
        and last.term <= message.term
    )
