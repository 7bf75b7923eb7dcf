"""Turns markers in the log into snapshots on disk, and drops the log that they replace."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from neumann.backup.archive.archiver import is_held
from neumann.config import WalConfig
from neumann.env.files import is_full
from neumann.errors import Corrupt
from neumann.format import names
from neumann.format.frame import FrameHeader
from neumann.format.manifest import Manifest
from neumann.format.special import Marker, Publish
from neumann.node.replica.context import Context
from neumann.node.replica.pruning import Pruner
from neumann.node.replica.repair import Repair
from neumann.storage.machine.state import MachineState
from neumann.storage.snapshot import publish
from neumann.storage.store import pair
from neumann.storage.store.checkpoint import DISK_FULL_RETRY_S, Checkpointer
from neumann.storage.store.memtable import FrozenMemtable
from neumann.storage.wal import Drop
from neumann.storage.wal.retention import entries_within, retain, unneeded_through

log = logging.getLogger("neumann.replica.snapshots")

_RECENT_MAX = 64
_RENEWAL_S = 1.0
_TURN_S = 0.1
"""How long a node lets each member before it go first. A flush keeps a core busy: one after the other, they
leave a majority free for writes."""


class SnapshotDigest(NamedTuple):
    """What members report about a snapshot, and compare (R5)."""

    last_index: int
    digest: bytes


class Snapshots:
    """Makes, publishes and prunes one replica's snapshots, the same on every node (R5).

    1. A marker that demands a snapshot freezes the memtable at exactly its index.
    2. When the node's own log is durable up to there (R16), the Checkpointer writes the table and the
       manifest, in the order of the markers.
    3. If the marker requests it, the snapshot is published, and old ones are pruned.

    A marker may carry the digest that a majority reported for an earlier snapshot. If this node's digest
    differs, the replica has diverged and ends. A replica that has ended makes, publishes and prunes nothing.

    `newest` identifies the newest snapshot that is finished, including its publication, and
    `finished_manifest` is its manifest. `manifest` is the newest durable manifest. `requested_index` is that
    of the newest snapshot that a client, such as a backup, got from this replica as the leader.
    """

    def __init__(
        self,
        context: Context,
        repair: Repair,
        manifest: Manifest,
        digest: bytes,
        published: Manifest | None,
    ) -> None:
        self.newest = SnapshotDigest(manifest.point.index, digest)
        self.finished_manifest = manifest
        self.manifest = manifest
        self.published = published
        self.published_ns = 0
        self.requested_index = 0
        self.restore_points: list[tuple[str, int, int]] = []
        self._context = context
        self._repair = repair
        self._disk = context.env.disk
        self._paths = context.paths
        self._io_thread = context.io_threads.io
        self._clock = context.env.clock
        self._metrics = context.metrics
        self.pruner = Pruner(context, manifest)
        self.checkpointer = Checkpointer(self._disk, context.env.jobs, self._io_thread, context.store, self)
        self._recent: dict[int, MadeSnapshot] = {manifest.point.index: MadeSnapshot(digest, manifest.time_ns)}
        self._reported: dict[int, bytes] = {}
        self.pending: deque[_PendingSnapshot] = deque()
        self._started: dict[int, int] = {}
        self._finished_ns = 0
        self._to_publish: deque[tuple[Manifest, bytes, Publish]] = deque()
        self._retry: asyncio.TimerHandle | None = None
        self._renewal: asyncio.TimerHandle | None = None
        self._stopped = False
        self._metrics.snapshot_last_success_ns = max(self._metrics.snapshot_last_success_ns, manifest.time_ns)

    @property
    def published_index(self) -> int:
        """Index of the newest published snapshot. The log is kept from there on."""
        return self.published.point.index if self.published is not None else 0

    @property
    def in_progress(self) -> bool:
        """Whether the snapshot of some marker is not finished yet."""
        return bool(self._started)

    @property
    def stalled_s(self) -> float:
        """How long a snapshot has been due without any being finished."""
        if not self._started:
            return 0.0
        return (self._clock.monotonic_ns() - max(self._finished_ns, min(self._started.values()))) / 1e9

    @property
    def is_busy(self) -> bool:
        """Whether a snapshot or a merge is running."""
        return self.checkpointer.is_busy or self.in_progress

    def on_marker(self, header: FrameHeader, marker: Marker, state: MachineState) -> None:
        """A marker was applied."""
        if marker.name:
            self.restore_points.append((marker.name, header.first_index, header.time_ns))
        if marker.reported_index:
            self._compare(marker.reported_index, marker.reported_digest)
        if marker.snapshot and not self._stopped:
            now = self._clock.monotonic_ns()
            frozen = self._context.store.freeze(header.end, header.time_ns)
            self._started[header.first_index] = now
            self.pending.append(_PendingSnapshot(header, marker, frozen, state.copy(), now))
            self.submit_durable()

    def submit_durable(self) -> None:
        """Start the snapshots whose markers are durable in this node's log.

        It reads the durable index again for each marker, because a truncation lowers it.
        """
        while self.pending and self.pending[0].header.last_index <= self._context.raft.durable_index:
            marked = self.pending.popleft()
            pieces = self._context.wal.locate(marked.frozen.first.index, marked.header.last_index)
            wait_s = self._turn() * _TURN_S if marked.marker.publish is Publish.NO else 0.0
            self.checkpointer.submit(marked.marker, marked.frozen, marked.state, pieces, wait_s)

    def _turn(self) -> int:
        """How many members flush before this one. No caller waits for a snapshot that is not published."""
        raft = self._context.raft
        return sum(member.node_id < raft.node_id for member in raft.configuration.members)

    # --- store.checkpoint.Owner ------------------------------------------------------------------

    def snapshot_made(self, manifest: Manifest, digest: bytes, marker: Marker) -> None:
        """The manifest is durable and the store uses it. Waiting writes continue immediately, because the
        publication may have to wait for disk space."""
        self.manifest = manifest
        index = manifest.point.index
        self._recent[index] = MadeSnapshot(digest, manifest.time_ns)
        for old in sorted(self._recent)[:-_RECENT_MAX]:
            del self._recent[old]
        reported = self._reported.pop(index, None)
        if reported is not None:
            self._compare(index, reported)
        if not self._stopped:
            self._to_publish.append((manifest, digest, marker.publish))
            if len(self._to_publish) == 1:
                self._publish_next()
        self._context.flushed()

    def pinned(self) -> list[bytes]:
        """Tables that must stay in store/: those of snapshots that wait to be published, and those of the
        newest published one. Users may delete its files, and `audit` links them again."""
        manifests = [
            *([self.published] if self.published else []),
            *(waiting[0] for waiting in self._to_publish),
        ]
        return [ref.digest for manifest in manifests for ref in manifest.tables]

    async def repair_file(self, error: Corrupt) -> bool:
        """Replace the corrupt file with a peer's copy. True if that succeeded."""
        return await self._repair.repair_file(error)

    def merged(self, seconds: float, written_bytes: int) -> None:
        """Count a finished merge."""
        self._metrics.compaction_seconds.observe(seconds)
        self._metrics.compaction_written_bytes += written_bytes

    def failed(self, error: Exception) -> None:
        """The Checkpointer can't continue, so the replica ends."""
        self._context.fail(error)

    # --- publishing ------------------------------------------------------------------------------

    def _publish_next(self) -> None:
        """Publish the next snapshot whose marker requests it. One at a time, in the order of the markers."""
        while self._to_publish and not self._stopped:
            manifest, digest, publish_how = self._to_publish[0]
            if publish_how is not Publish.NO:
                asked = publish_how is Publish.REQUESTED
                self._io_thread.submit(partial(self._publish, manifest, asked), self._publish_ended)
                return
            self._to_publish.popleft()
            self._finish(manifest, digest)

    def _publish_ended(self, _: object, error: BaseException | None) -> None:
        """Try again later if the disk is full (R9). Any other error ends the replica."""
        if self._stopped:
            return
        if error is not None:
            self._metrics.snapshot_failures += 1
            if not is_full(error):
                self._context.fail(error)
                return
            log.warning("a snapshot waits to be published: %s", error)
            self._retry = asyncio.get_running_loop().call_later(DISK_FULL_RETRY_S, self._publish_next)
            return
        manifest, digest, _ = self._to_publish.popleft()
        self.published = manifest
        self.published_ns = self._clock.monotonic_ns()
        self._finish(manifest, digest)
        self._publish_next()

    def _publish(self, manifest: Manifest, asked: bool) -> None:
        """Publish and prune, in the I/O thread. The replica may have ended while this waited there."""
        if self._stopped:
            return
        publish.publish(self._disk, self._paths, manifest, asked=asked)
        if manifest.pause is None:
            self.pruner.apply_policy()

    async def audit(self) -> None:
        """Link files again that users deleted from the newest published snapshot, and renew the pair.

        This runs in the I/O thread that publishes and prunes. Otherwise one could take the unfinished work of
        the other for leftovers.
        """
        self.renew_pair()
        published = self.published
        if published is None:
            return
        try:
            missing = await self._io_thread.run(partial(publish.audit, self._disk, self._paths, published))
        except OSError as error:
            log.warning("published snapshots can't be looked after: %s", error)
            return
        self._metrics.snapshot_files_missing += missing
        if missing:
            log.warning("%d files of snapshot %s were linked again", missing, published.snapshot_id)

    def renew_pair(self) -> None:
        """See store/pair.py. If the disk is full, the old one stays."""
        if self._renewal is not None:
            self._renewal.cancel()
            self._renewal = None
        token = self._context.env.entropy.token(8)

        def done(_: object, error: BaseException | None) -> None:
            if error is not None and not is_full(error):
                self._context.fail(error)

        self._io_thread.submit(partial(pair.renew, self._disk, self._paths, token), done)

    def stop(self) -> None:
        """Stop publishing. The next start publishes what is left."""
        self._stopped = True
        for timer in (self._retry, self._renewal):
            if timer is not None:
                timer.cancel()

    def _finish(self, manifest: Manifest, digest: bytes) -> None:
        index = manifest.point.index
        self.newest = SnapshotDigest(index, digest)
        started, self._finished_ns = self._started.pop(index, None), self._clock.monotonic_ns()
        if started is not None:
            self._metrics.snapshot_seconds.observe_ns(self._finished_ns - started)
        self._metrics.snapshot_last_success_ns = self._clock.wall_ns()
        self.finished_manifest = manifest
        self._context.snapshot_done(manifest)
        if self._renewal is None:  # four syncs, more than the rest of a snapshot: once for many
            self._renewal = asyncio.get_running_loop().call_later(_RENEWAL_S, self.renew_pair)

    def find(self, index: int) -> MadeSnapshot | None:
        """The snapshot that this node made at this marker, if it is one of the last _RECENT_MAX."""
        return self._recent.get(index)

    def _compare(self, index: int, reported: bytes) -> None:
        own = self._recent.get(index)
        if own is None:
            if index > self.newest.last_index:
                self._reported[index] = reported
            return
        if own.digest != reported:
            self._context.diverged(
                f"snapshot {index} differs from the majority's: layout digest here {own.digest.hex()}, "
                f"reported {reported.hex()}"
            )


class LogRetention:
    """Drops the part of one replica's log that is no longer needed (R7). wal/retention.py decides how much.

    It keeps the log during a pause of writes, because an operator may be copying it. A leader with an
    archive_command also keeps it until the entry that switches archiving on is applied. That entry names the
    point where this log begins.

    Watches need the log after `watched_after()` to resume after a restart. An operator who lowers
    `retain_entries` asks for a short log, and that takes precedence.

    A peer that fetches a snapshot needs the log after it, or it would have to fetch the next one, and so on.
    That log is kept up to `retain_bytes_max`.
    """

    def __init__(self, context: Context, snapshots: Snapshots, watched_after: Callable[[], int]) -> None:
        self._watched_after = watched_after
        self._context = context
        self._snapshots = snapshots

    def drop(self) -> None:
        """Drop the log that no snapshot, archive or follower needs."""
        if self._is_kept():
            return
        wal, limits = self._context.wal, self._context.config.wal
        last_index = self._context.raft.last.index
        after_transfers = [last_index - index for index in self._snapshots.pruner.indexes_in_transfer()]
        wanted = max([limits.retain_entries, *after_transfers])
        keep = min(wanted, entries_within(wal.segments(), limits.retain_bytes_max))
        is_shortened = self._context.config.wal.retain_entries < WalConfig().retain_entries
        watched = None if is_shortened else self._watched_after()
        through = retain(wal.segments(), *self._needs(), retain_entries=keep, pinned_index=watched)
        dropped = wal.drop_before(through) if through > wal.base.index else None
        if dropped is not None:
            self._unlink(dropped)

    def drop_segment(self, name: str) -> bool:
        """Drop the log up to the end of a corrupt segment of which no member has a good copy.

        Followers may still need it, but can't get it any more. False if a snapshot or the archive needs it.
        """
        wal, parsed = self._context.wal, names.parse_segment(name)
        following = next(
            (s.first_index for s in wal.segments() if parsed and s.first_index > parsed[1]), None
        )
        if following is None or following - 1 > unneeded_through(*self._needs()) or self._is_kept():
            return False
        self._unlink(wal.drop_all_through(following - 1))
        return True

    def _is_kept(self) -> bool:
        context, state = self._context, self._context.state
        is_off = not state.archiving.on and not is_held(self._snapshots.manifest.history, state.archiving)
        begins = is_off and context.leads and context.config.archives
        return state.pause is not None or begins

    def _needs(self) -> tuple[int, int | None]:
        """(index of the newest published snapshot, last archived index or None if archiving is off)."""
        snapshots, archiving = self._snapshots, self._context.state.archiving
        snapshot_index = min(snapshots.finished_manifest.point.index, snapshots.published_index)
        return snapshot_index, archiving.through if archiving.on else None

    def _unlink(self, dropped: Drop) -> None:
        context = self._context
        context.raft.compact_to(context.wal.base)
        context.io_threads.wal.submit(dropped.run, lambda _, error: context.fail(error) if error else None)


class _PendingSnapshot(NamedTuple):
    """An applied marker. Its snapshot starts when the log is durable up to the marker."""

    header: FrameHeader
    marker: Marker
    frozen: FrozenMemtable
    state: MachineState
    started_ns: int


class MadeSnapshot(NamedTuple):
    """A snapshot of this node: its layout digest, and the log time of its marker."""

    digest: bytes
    time_ns: int
