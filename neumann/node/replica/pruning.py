"""Decides when published snapshots are pruned: after each publication, and when disk space runs short."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from neumann.format import names
from neumann.format.manifest import Manifest
from neumann.node.replica.context import Context
from neumann.storage.snapshot import prune

log = logging.getLogger("neumann.replica.snapshots")

_IN_USE_NS = 900 * 1_000_000_000
"""How long a snapshot counts as in use after a read. A reader that dies sends no notice."""
_IN_TRANSFER_NS = 60 * 1_000_000_000
"""How long a snapshot outlives the policy after a peer has read a chunk of it."""
_RETRY_NS = 10 * 1_000_000_000
"""The pause after a pass that could not free enough, because each pass reads all manifests."""


class Pruner:
    """`apply_policy` and `reclaim` block on the disk. They run in the I/O thread that publishes."""

    def __init__(self, context: Context, manifest: Manifest) -> None:
        self._context = context
        self._disk = context.env.disk
        self._paths = context.paths
        self._clock = context.env.clock
        self._ages = prune.Ages(manifest.time_ns, self._clock.elapsed_ns())
        self._used_until_ns: dict[str, int] = {}
        self._sent_until_ns: dict[str, int] = {}
        self._pins: Counter[str] = Counter()
        self._retry_ns: int | None = None

    @contextmanager
    def pinned(self, snapshot_id: str) -> Iterator[None]:
        """Keep a snapshot, which need not be published yet, while this node reads it."""
        pin = Counter([snapshot_id])
        self._pins = self._pins + pin  # a new counter, because the I/O thread may be reading the old one
        try:
            yield
        finally:
            self._pins = self._pins - pin
            self._retry_ns = None

    def note_use(self, snapshot_id: str, *, is_transfer: bool = False) -> None:
        """A peer or a client reads this snapshot, so `reclaim` must leave it. During a transfer to a peer, so
        must `apply_policy`: on a slow link, each snapshot could expire before it has arrived."""
        if names.parse_snapshot(snapshot_id) is None:
            return  # the read is refused
        now_ns = self._clock.elapsed_ns()
        # A new dictionary, because the I/O thread may be iterating over the old one.
        self._used_until_ns = _unexpired(self._used_until_ns, now_ns) | {snapshot_id: now_ns + _IN_USE_NS}
        if is_transfer:
            sent = _unexpired(self._sent_until_ns, now_ns)
            self._sent_until_ns = sent | {snapshot_id: now_ns + _IN_TRANSFER_NS}

    def indexes_in_transfer(self) -> list[int]:
        """The last index of each snapshot that a peer is fetching or installing."""
        sent = _unexpired(self._sent_until_ns, self._clock.elapsed_ns())
        return [index for index, _ in filter(None, map(names.parse_snapshot, sent))]

    def apply_policy(self) -> None:
        """Remove the snapshots that the configuration does not keep."""
        self._retry_ns = None
        now_ns = self._clock.elapsed_ns()
        sent = _unexpired(self._sent_until_ns, now_ns)
        sizes = {names.table_name(table.ref.digest): table.file_bytes for table in self._context.store.tables}
        for snapshot_id in prune.prune(
            self._disk, self._paths, self._policy(), self._ages, now_ns, sizes, in_use={*sent, *self._pins}
        ):
            log.info("pruned the published snapshot %s", snapshot_id)

    def reclaim(self, free_bytes: int) -> bool:
        """Drop hourly snapshots if free space is short, and return whether any were dropped.

        Twice the store's size leaves space for a merge of all table files while a snapshot holds the old
        ones. Nothing is dropped during a pause of writes, because an operator may be copying the directory.
        """
        context, now_ns = self._context, self._clock.elapsed_ns()
        is_early = self._retry_ns is not None and now_ns < self._retry_ns
        if is_early or context.has_ended or context.state.pause is not None:
            return False
        wanted_bytes = context.config.store.disk_free_bytes_min + 2 * context.store.disk_bytes
        if free_bytes >= wanted_bytes:
            return False
        self._retry_ns = now_ns + _RETRY_NS
        spare = prune.spare(
            self._disk,
            self._paths,
            self._policy(),
            self._ages,
            now_ns,
            {*_unexpired(self._used_until_ns, now_ns), *self._pins},
        )
        expendable = [snapshot for snapshot in spare if not snapshot.is_recent]
        while expendable and not expendable[-1].frees_bytes:
            expendable.pop()
        for snapshot_id, frees_bytes, _ in expendable:
            prune.remove(self._disk, self._paths, snapshot_id)
            log.warning(
                "dropped the hourly snapshot %s early: %d bytes were free under %s, and the store needs %d; "
                "add disk space, or lower [snapshot] keep_hourly_days",
                *(snapshot_id, free_bytes, self._paths.root, wanted_bytes),
            )
            free_bytes += frees_bytes  # not measured, because some file systems report freed space late
            if free_bytes >= wanted_bytes:
                self._retry_ns = None
                break
        return bool(expendable)

    def _policy(self) -> prune.Policy:
        own = self._context.config.snapshot
        return prune.Policy(
            own.keep_newest, own.keep_hourly_days, own.keep_age_min_s, own.keep_hourly_ratio_max
        )


def _unexpired(ends_ns: dict[str, int], now_ns: int) -> dict[str, int]:
    return {snapshot_id: end_ns for snapshot_id, end_ns in ends_ns.items() if end_ns > now_ns}
