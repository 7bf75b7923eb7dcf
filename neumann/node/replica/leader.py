"""Proposes the entries that a leader writes automatically: markers, and the end of a pause of writes.

A marker is a log entry that makes every member act at the same index. It can order them to:

- take a snapshot, after enough rows, bytes or time;
- *publish* that snapshot in snapshots/, from where other nodes can install it;
- seal the open segment of the log, so that it can be archived.

A marker also carries the cluster's feature level, and how accurate the log's timestamps are (log_time.py).
"""

from __future__ import annotations

import logging
from collections import deque

from neumann.errors import DiskFull, Unavailable
from neumann.format.ids import LEARNER, VOTER, Configuration, Member
from neumann.format.limits import AUTOMATIC_LEVEL_MAX, PAUSE_MAX_S
from neumann.format.peer_replies import AnnounceReply
from neumann.format.special import Marker, Pause, Publish, Resume
from neumann.node.replica.applier import Applier
from neumann.node.replica.context import Context
from neumann.node.replica.files.snapshots import Snapshots
from neumann.node.replica.peers import Peers, PeerState
from neumann.node.replica.proposer import Proposer
from neumann.raft.quorum import majority, next_promotion
from neumann.remedy import admin_command

log = logging.getLogger("neumann.replica.leader")

_SECOND_NS = 1_000_000_000
_TIME_SEAL_INTERVAL_NS = 10 * _SECOND_NS
"""The least time between two seals that only record the accuracy of log time."""
_TIME_ACCURACY_LEVEL = 2
"""From this feature level on, markers record how accurate log time is."""


class Duties:
    """Decides when a leader's automatic entries are due, and proposes them. Use it on the event loop.

    `check` runs at each tick of the leader and after each change of the log. `became_leader` resets the state
    at the start of each leadership.
    """

    def __init__(
        self,
        context: Context,
        proposer: Proposer,
        applier: Applier,
        peers: Peers,
        membership: Membership,
        snapshots: Snapshots,
    ) -> None:
        self._context = context
        self._clock = context.env.clock
        self._raft = context.raft
        self._state = context.state
        self._proposer = proposer
        self._log_time = proposer.log_time
        self._applier = applier
        self._peers = peers
        self._membership = membership
        self._snapshots = snapshots

        self._pause_ends_ns = 0
        """When the current pause of writes reaches its limit, on the elapsed-time clock."""
        if context.state.pause is not None:
            self.pause_applied(context.state.pause)
        self.became_leader()

    def became_leader(self) -> None:
        """Reset the state for a new leadership, of which no entry is outstanding yet."""
        # The last marker and the last Resume entry that this leader has proposed, or 0.
        self._marker_index = 0
        self._resume_index = 0
        self._publish_ns = 0
        """When this leader last ordered a publication, on the monotonic clock, or 0."""
        self._last_was_catch_up = False
        """Whether the last publication came from `publish_if_behind`."""

        self._membership.became_leader()
        self._log_time.became_leader()

        # When this leader last sealed to record log time, sealed for any reason, and ordered a snapshot.
        self._time_sealed_ns = self._clock.monotonic_ns() - _TIME_SEAL_INTERVAL_NS
        self._sealed_ns = self._clock.monotonic_ns()
        self._snapshot_ns = self._clock.monotonic_ns()

    def timeline_ended(self) -> None:
        """Have `check` propose one more seal, now that the last entry of this timeline is applied.

        Each later leader proposes one too.
        """
        self._marker_index = 0

    def check(self, *, ticked: bool = False) -> None:
        """Propose what is due. Call this only on a leader.

        What depends on time alone is checked only at a tick of the replica's timer, which passes `ticked`.
        """
        if self._state.ended is not None:
            if not self._marker_index:  # so the archive gets the end too
                self.propose_marker(seal=True)
            return

        if ticked:
            self._log_time.watch()
            self._end_expired_pause()
            self._membership.check()
        if self._marker_index <= self._applier.applied_index:
            self._propose_due_marker(ticked)

    def is_due(self) -> bool:
        """Return whether `check` would do something now, between two ticks. Each put calls it."""
        if self._state.ended is not None:
            return not self._marker_index
        return self._marker_index <= self._state.applied.index and self._snapshot_due()

    # --- markers ---------------------------------------------------------------------------------

    def _propose_due_marker(self, ticked: bool) -> None:
        """Propose a snapshot or a seal, if one is due.

        Call this only when the last marker is applied, so that the decision rests on a state that includes
        it.
        """
        if self._state.pause is not None:
            return
        if self._snapshot_due():
            self.propose_marker(snapshot=True)
        elif ticked and (self._seal_due() or self._claim_time_seal()):
            self.propose_marker(seal=True)

    def propose_marker(
        self,
        *,
        snapshot: bool = False,
        seal: bool = False,
        name: str = "",
        publish: Publish | None = None,
        orders_merge: bool = False,
        level_max: int = AUTOMATIC_LEVEL_MAX,
    ) -> int:
        """Create a marker's frame now, and return its index.

        Args:
            snapshot: Take a snapshot at the marker.
            seal: Seal the open segment. A publication, or news about log time, seals it in any case.
            name: The name of a restore point.
            publish: Whether to publish the snapshot. By default, only if a periodic publication is due.
            orders_merge: Start a full merge of the table files (reclaiming/full_merge.py).
            level_max: The highest feature level to which this marker may raise the cluster.
        """
        if publish is None:
            publish = Publish.PERIODIC if snapshot and self._publication_due() else Publish.NO

        # A marker can order a full merge, or name an earlier compaction for its snapshot to install.
        compaction = 0
        if orders_merge:
            compaction = self._raft.last.index + 1  # the marker's own index
        elif snapshot and self._state.pause is None:
            compaction = self._snapshots.checkpointer.installable_compaction

        # Members compare the majority's digest with their own, to detect that they have diverged.
        reported_index, reported_digest = self._peers.majority_snapshot(
            self._snapshots.newest, self._raft.configuration
        )
        self._log_time.watch()
        marker = Marker(
            seal=seal or publish is not Publish.NO or self._must_record_time(),
            snapshot=snapshot,
            name=name,
            reported_index=reported_index,
            reported_digest=reported_digest,
            publish=publish,
            compaction=compaction,
            feature_level=self._feature_level(level_max),
        )
        if self._state.feature_level >= _TIME_ACCURACY_LEVEL:
            marker = self._log_time.annotate(marker)

        now = self._clock.monotonic_ns()
        if snapshot:
            self._snapshot_ns = now
        if marker.publish:
            self._publish_ns = now
            self._last_was_catch_up = False
        if marker.seal:
            self._sealed_ns = now
        self._marker_index = self._proposer.propose_now(marker)
        return self._marker_index

    def publish_if_behind(self) -> None:
        """Publish a snapshot if the newest one is unpublished, and none has followed for publish_interval_s.

        Under steady writes, a regular snapshot either follows sooner, or was published itself.

        Such a catch-up starts no new publication interval. Otherwise, if an application writes in periodic
        batches, each batch would come too soon after the last catch-up, and would need one of its own.
        """
        snapshots, state = self._snapshots, self._state
        if snapshots.published is None or snapshots.published.tables == snapshots.manifest.tables:
            return
        if snapshots.in_progress or self._marker_index > self._applier.applied_index:
            return
        if state.pause is not None or state.ended is not None:
            return

        quiet_ns = self._clock.monotonic_ns() - self._snapshot_ns
        is_due = quiet_ns >= self._context.config.snapshot.publish_interval_s * _SECOND_NS
        # On a full disk, full_merge.py takes the snapshots that fit.
        if is_due and not isinstance(self._context.write_gate(), DiskFull):
            self.propose_marker(snapshot=True, publish=Publish.PERIODIC)
            self._last_was_catch_up = True

    def _publication_due(self) -> bool:
        config = self._context.config
        age_ns = self._clock.monotonic_ns() - max(self._publish_ns, self._snapshots.published_ns)
        return (
            self._snapshots.published is None
            or self._last_was_catch_up
            or age_ns >= config.snapshot.publish_interval_s * _SECOND_NS
            or self._unpublished_bytes() > config.wal.retain_bytes_max
        )

    def _unpublished_bytes(self) -> int:
        """Return the size of the log after the newest published snapshot.

        No node can drop that log before another snapshot is published.
        """
        published = self._snapshots.published_index
        return sum(
            segment.bytes
            for segment in self._context.wal.segments(published)
            if segment.first_index > published
        )

    def _feature_level(self, level_max: int) -> int:
        """Return the feature level for the next marker: as high as all members support, up to `level_max`.

        The level never falls.
        """
        current = self._state.feature_level
        level = max(current, min([level_max, *self._peers.supported_levels().values()]))
        if level > current:
            log.info("all members support feature level %d: upgrading the cluster to it", level)
        return level

    def _snapshot_due(self) -> bool:
        settings, applier = self._context.config.snapshot, self._applier
        if self._snapshots.published is None and not self._snapshots.in_progress:
            return True  # without one, no node can join or catch up
        if applier.rows_since_snapshot >= settings.interval_entries:
            return True
        if applier.bytes_since_snapshot >= settings.interval_bytes:
            return True
        aged = self._clock.monotonic_ns() - self._snapshot_ns >= settings.interval_s * _SECOND_NS
        return aged and applier.rows_since_snapshot > 0

    def _seal_due(self) -> bool:
        """Return whether the open segment is full, or old enough to be archived."""
        if self._context.wal.open_segment_bytes >= self._context.config.wal.segment_bytes_max:
            return True
        if not self._state.archiving.on:
            return False

        idle_ns = self._clock.monotonic_ns() - self._sealed_ns
        if self._applier.unsealed_entries:
            is_due = 0 < self._context.config.wal.archive_timeout * _SECOND_NS <= idle_ns
        else:
            is_due = idle_ns >= self._context.config.wal.archive_idle_interval_s * _SECOND_NS
        return is_due and not self._waits_for_archive()

    def _claim_time_seal(self) -> bool:
        """Return whether to seal in order to record the accuracy of log time. If so, start a new interval.

        These seals are spaced, because the clock error may hover around its bound. But a backward step of the
        clocks is recorded without delay.
        """
        now = self._clock.monotonic_ns()
        is_too_soon = (
            now - self._time_sealed_ns < _TIME_SEAL_INTERVAL_NS and not self._log_time.has_stepped_back
        )
        if is_too_soon or not self._must_record_time():
            return False
        self._time_sealed_ns = now
        return True

    def _must_record_time(self) -> bool:
        """Return whether the next marker has news about the accuracy of log time.

        Such a marker must seal, because a restore looks only at the ends of segments.
        """
        return self._state.feature_level >= _TIME_ACCURACY_LEVEL and self._log_time.must_record()

    def _waits_for_archive(self) -> bool:
        """Return whether a sealed segment waits for the archive, so that no other is sealed for its age.

        It would only wait behind the first one, and cost one more run of archive_command. So a slow archive
        gets larger segments, and its lag stays below archive_timeout plus the time of two runs. The open
        segment is sealed anyway when it reaches archive_backlog_bytes_max, because only sealed segments count
        for that limit.
        """
        wal = self._context.wal
        if 0 < self._context.config.wal.archive_backlog_bytes_max <= wal.open_segment_bytes:
            return False
        archiving = self._state.archiving
        return archiving.on and wal.sealed_through > max(archiving.through, wal.base.index)

    # --- the end of a pause ----------------------------------------------------------------------

    def pause_applied(self, pause: Pause) -> None:
        """Start to time a pause of writes. Every member does that, not only the leader.

        The rest of the pause is measured as elapsed time, so setting a clock neither ends nor prolongs it.
        """
        rest_ns = min(pause.until_ns - self._log_time.last_ns, int(PAUSE_MAX_S) * _SECOND_NS)
        self._pause_ends_ns = self._clock.elapsed_ns() + rest_ns

    def pause_until_ns(self) -> int:
        """Return when the pause ends, on this node's wall clock."""
        return self._clock.wall_ns() + self._pause_ends_ns - self._clock.elapsed_ns()

    def _end_expired_pause(self) -> None:
        """Propose to resume writes if the pause has reached its limit, unless that is proposed already."""
        pause = self._state.pause
        if pause is None or self._resume_index > self._applier.applied_index:
            return
        if self._clock.elapsed_ns() >= self._pause_ends_ns:
            log.warning("the pause by %s has reached its limit; writes resume", pause.owner)
            self._resume_index = self._proposer.propose_now(Resume("expired"))


class Membership:
    """Proposes the leader's changes of the configuration. Use it on the event loop.

    It makes one change at a time, and only after an entry of its own term is committed
    (`Raft.configuration_pending`). It remembers nothing beyond a leadership, and each decision rests on
    members that have acknowledged this leadership. So a member that gives up its state (lifecycle/rejoin.py)
    does not count from then until its next start: it closes first, and asks the leader after that.
    """

    def __init__(self, context: Context, peers: Peers, proposer: Proposer) -> None:
        self._context = context
        self._clock = context.env.clock
        self._raft = context.raft
        self._peers = peers
        self._proposer = proposer
        self.became_leader()

    def became_leader(self) -> None:
        """Reset the state for a new leadership, which has not heard from the other members yet."""
        self._commits: deque[tuple[int, int]] = deque()
        """(monotonic time, commit index) at each tick of about the last second, oldest first."""
        self._caught_up_since_ns: int | None = None
        """Since when some learner has been ready for promotion, or None."""
        self._peers.became_leader()

    def check(self) -> None:
        """Propose the next change, if one is due and none is pending."""
        now = self._clock.monotonic_ns()
        self._note_commit(now)
        if self._raft.configuration_pending:
            self._caught_up_since_ns = None
            return

        has_proposed = (
            self._propose_own_address() or self._finish_replacement() or self._begin_replacement(now)
        )
        if not has_proposed:
            self._promote(now)

    def _propose_own_address(self) -> bool:
        """Propose this node's new address if it is the only member and has moved. Return whether it did.

        Others could not join it at its old address.
        """
        settings = self._context.config.node
        configuration = self._raft.configuration
        member = configuration.member(settings.id)
        is_alone = len(configuration.members) == 1
        if not is_alone or member is None or member.address == settings.advertise:
            return False
        if not settings.advertise:  # A store that is opened without a port keeps its address.
            return False

        log.info("this node has moved from %s to %s", member.address, settings.advertise)
        self._proposer.propose_now(configuration.with_member(member._replace(address=settings.advertise)))
        return True

    # --- adding ----------------------------------------------------------------------------------

    async def announce(self, node_id: str, storage_id: bytes, address: str) -> AnnounceReply:
        """Reply to a node without state that wants to join: `accepted` and the term, or the reason in `text`.

        If the configuration has to change for it, the change is committed when this returns.
        """
        configuration = self._raft.configuration
        known = configuration.member(node_id)
        reason, remedy = self._refusal(known, node_id, storage_id, address)
        if reason:
            remedy = self._context.config.node_flags.add_address_to(remedy)
            return {"accepted": False, "text": reason, "remedy": remedy, "term": 0}

        wanted = Member(node_id, storage_id, address, LEARNER)
        if known is None or (known.role == LEARNER and known != wanted):
            await self._change(configuration.with_member(wanted))
            log.info("added %s at %s as a learner", node_id, address)
        return {"accepted": True, "text": "", "term": self._raft.term}

    async def move(self, member: Member, address: str) -> None:
        """Move a member to the address at which it is giving up its state, so that it can join again there.

        Its next storage id is not known yet. A voter becomes a learner until it has caught up.
        """
        configuration = self._raft.configuration
        if member.role == VOTER:
            configuration = configuration.replacing(member.node_id, b"")
        await self._change(configuration.with_member(Member(member.node_id, b"", address, LEARNER)))
        log.info("%s has moved from %s to %s", member.node_id, member.address, address)

    def _refusal(
        self, known: Member | None, node_id: str, storage_id: bytes, address: str
    ) -> tuple[str, str]:
        """Return (reason, remedy) if the announced node may not join, or ("", "") if it may."""
        on_leader = f"on {self._raft.node_id}"
        add_command = f"{admin_command('member-add', f'{node_id}={address}')} {on_leader}"
        if node_id in self._raft.configuration.removed:
            return f"{node_id} was removed by an operator", add_command

        listed_address = self._context.config.node.peers.get(node_id)
        if known is None:
            listed = listed_address == address
            return (
                ("", "") if listed else (f"the leader's `peers` have no {node_id} at {address}", add_command)
            )
        if known.address != address and not (known.role == LEARNER and listed_address == address):
            text = f"{node_id} is a member at {known.address}, and this node is at {address}"
            return text, f"{admin_command('member-remove', node_id)} {on_leader}; {add_command}"
        if known.role == VOTER and known.storage_id != storage_id and not self._peers.is_silent(node_id):
            return (
                f"{node_id} is a voter with the storage {known.storage_id.hex()}, heard "
                f"{self._peers.silent_ns(node_id) / 1000000000.0:.1f} s ago: it can be replaced once that "
                f"has been silent for {self._peers.silence_ns / 1000000000.0:g} s"
            ), "wait"
        return "", ""

    def check_may_change(self) -> None:
        """Raise Unavailable if another membership change is pending.

        If the only member has moved, this proposes its new address and raises, because that change comes
        before any other.
        """
        if self._raft.configuration_pending or self._propose_own_address():
            raise Unavailable("another membership change is in progress", remedy="try again")

    async def _change(self, configuration: Configuration) -> None:
        self.check_may_change()
        await self._proposer.submit_change(configuration)

    # --- replacing -------------------------------------------------------------------------------

    def _begin_replacement(self, now_ns: int) -> bool:
        """Propose that a successor replaces a silent storage, if one is ready. Return whether it did."""
        configuration = self._raft.configuration
        for node_id, state in self._peers.successors.items():
            member = configuration.member(node_id)
            if member is None or (member.storage_id and not self._peers.is_silent(node_id)):
                continue
            if member.role == VOTER and not self._caught_up(node_id, state, now_ns):
                continue

            log.warning(
                "%s comes back with another disk: storage %s replaces %s",
                node_id,
                state.storage_id.hex(),
                member.storage_id.hex() or "none",
            )
            if member.role == VOTER:
                change = configuration.replacing(node_id, state.storage_id)
            else:
                change = configuration.with_member(member._replace(storage_id=state.storage_id))
            self._proposer.propose_now(change)
            return True
        return False

    def _finish_replacement(self) -> bool:
        """Propose that a successor which has caught up becomes a voter. Return whether it did.

        That needs no `auto_promote`, because no operator took the vote away.
        """
        configuration = self._raft.configuration
        for member in configuration.members:
            if member.node_id in configuration.replaced and self.has_caught_up(member.node_id):
                self._proposer.propose_now(configuration.with_member(member._replace(role=VOTER)))
                return True
        return False

    # --- promoting -------------------------------------------------------------------------------

    def _promote(self, now_ns: int) -> None:
        """Propose the next promotion of a learner that has caught up. Learners become voters in pairs."""
        configuration = self._raft.configuration
        caught_up = {n for n in configuration.learners if self.has_caught_up(n)}
        if not caught_up or not self._context.config.raft.auto_promote:
            self._caught_up_since_ns = None
            return

        if self._caught_up_since_ns is None:
            self._caught_up_since_ns = now_ns
        waited_ms = (now_ns - self._caught_up_since_ns) // 1_000_000
        promoted = next_promotion(configuration, caught_up, waited_ms)
        if promoted and (member := configuration.member(promoted)):
            self._proposer.propose_now(configuration.with_member(member._replace(role=VOTER)))

    def unpaired_learner(self) -> str | None:
        """Return the learner that promotion in pairs leaves without a vote, if there is one.

        It has caught up, and is the last of an even number of peers.
        """
        config = self._context.config
        configuration = self._raft.configuration
        count = len(config.node.others) + 1
        if count % 2 or len(configuration.voters) != count - 1 or not config.raft.auto_promote:
            return None
        return next(filter(self.has_caught_up, configuration.learners[:1]), None)

    # --- the progress of members -----------------------------------------------------------------

    def has_caught_up(self, node_id: str) -> bool:
        """Return whether a member has what was committed a second ago, and was heard in the last second."""
        state = self._peers.states.get(node_id)
        return state is not None and self._caught_up(node_id, state, self._clock.monotonic_ns())

    def has_all(self, node_id: str) -> bool:
        """Return whether this voter is up and has everything committed on its disk."""
        raft = self._raft
        if node_id == raft.node_id:
            return raft.durable_index >= raft.commit_index
        return self.has_caught_up(node_id) and raft.progress[node_id].match_index >= raft.commit_index

    def is_behind(self, node_id: str) -> bool:
        """Return whether another member lacks something that was committed a second ago."""
        progress = self._raft.progress.get(node_id)
        if node_id == self._raft.node_id or progress is None:
            return False
        return bool(self._commits) and progress.match_index < self._commits[0][1]

    def spares(self) -> list[str]:
        """Return each member that may stop, because a majority of voters is up and caught up without it."""
        configuration = self._raft.configuration
        healthy = {v for v in configuration.voters if v == self._raft.node_id or self.has_caught_up(v)}
        needed = majority(len(configuration.voters))
        return [m.node_id for m in configuration.members if len(healthy - {m.node_id}) >= needed]

    def _caught_up(self, node_id: str, state: PeerState, now_ns: int) -> bool:
        """Return `has_caught_up` for the storage that has reported `state`, which may be a successor."""
        progress = self._raft.progress.get(node_id)
        if progress is None or progress.incarnation is None or now_ns - state.heard_ns > _SECOND_NS:
            return False
        is_same_storage = progress.incarnation.storage_id == state.storage_id
        return is_same_storage and bool(self._commits) and progress.match_index >= self._commits[0][1]

    def _note_commit(self, now_ns: int) -> None:
        """Record the commit index. The first record is always the one of a second ago."""
        commits = self._commits
        commits.append((now_ns, self._raft.commit_index))
        while len(commits) > 1 and commits[1][0] <= now_ns - _SECOND_NS:
            commits.popleft()
