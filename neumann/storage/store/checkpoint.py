"""The pipeline after a snapshot marker: a frozen memtable becomes a table, and a manifest names it.

Markers are processed in order, one at a time:

    flush job  ->  wait for the merge, if the marker installs it  ->  build the manifest, make it durable
               ->  store adopts it  ->  `snapshot_made`  ->  unlink unneeded files  ->  begin the next merge

The content of a manifest never depends on when a job ends (compaction.py); only the time until it is made
does. So a slow node falls behind, but does not diverge. Everything here runs on the event loop; jobs run in
the helper process, and disk work in the I/O thread.

A job runs again if its helper died, or if it found corruption that a peer's copy has repaired. On a full disk
the pipeline waits for disk space, and a merge backs off. Any other error ends the pipeline: it calls `failed`
once, and makes no more snapshots. A member that stops also stops it immediately.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import posixpath
from collections import Counter, deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol

from neumann.env import Disk, IoThread, Jobs
from neumann.env.files import is_full, remove_temporaries
from neumann.errors import Corrupt, DiskFull, StorageFailed
from neumann.format import names
from neumann.format.helper_messages import (
    FlushRequest,
    HelperJob,
    MergeRequest,
    RequestT,
    TableResult,
)
from neumann.format.manifest import Compaction, Manifest, TableRef, layout_digest
from neumann.format.special import Marker
from neumann.storage.machine.state import MachineState
from neumann.storage.store import helper_jobs as store_jobs
from neumann.storage.store.compaction import drops_tombstones, inputs_of, installs, is_small, next_manifest
from neumann.storage.store.manifests import kept_manifests, remove_old, unlink_naming, write_manifest
from neumann.storage.store.memtable import FrozenMemtable
from neumann.storage.store.store import LsmTree
from neumann.storage.store.table_reader import Table

log = logging.getLogger("neumann.replica.snapshots")

ATTEMPTS_MAX = 3
RETRY_S = 0.5
DISK_FULL_RETRY_S = 2.0
_BACKOFF_POLLS_MAX = 256
"""A merge that lacks disk space waits for at most this many times DISK_FULL_RETRY_S."""
_BACKOFF_GAIN_SHARE = 0.1
"""It runs again earlier when the free space has grown by this share of its inputs."""

Piece = tuple[str, int, int]
"""A part of a segment: (path, offset, length)."""


class Owner(Protocol):
    """The replica for which the snapshots are made."""

    def snapshot_made(self, manifest: Manifest, digest: bytes, marker: Marker) -> None:
        """A snapshot is durable: its manifest, its layout digest, its marker."""
        ...

    def pinned(self) -> list[bytes]:
        """Digests of tables that stay, although no manifest of the store names them."""
        ...

    async def repair_file(self, error: Corrupt) -> bool:
        """True once the corrupt file that the error names has been replaced by a good one."""
        ...

    def merged(self, seconds: float, written_bytes: int) -> None:
        """A merge has ended."""
        ...

    def failed(self, error: Exception) -> None:
        """The pipeline has ended: no snapshot is made any more."""
        ...


class _Work(NamedTuple):
    marker: Marker
    frozen: FrozenMemtable
    state: MachineState
    pieces: Sequence[Piece]
    wait_s: float


class _Merge(NamedTuple):
    compaction: Compaction
    task: asyncio.Task[TableRef | None]


class Checkpointer:
    """One for each LsmTree. Work that is submitted before `start` has cleaned up waits until then."""

    def __init__(self, disk: Disk, jobs: Jobs, io_thread: IoThread, store: LsmTree, owner: Owner) -> None:
        self.merge_lacks_space = False
        """Whether the merge in progress has filled the disk, and waits for its next attempt."""
        self._disk = disk
        self._jobs = jobs
        self._io_thread = io_thread
        self._store = store
        self._owner = owner
        self._waiting: deque[_Work] = deque()
        self._pipeline: asyncio.Task[None] | None = None
        """The task that writes the waiting checkpoints, one at a time."""
        self._merge: _Merge | None = None
        self._inherited = store.manifest.compaction
        """The merge that was already pending when the store was opened, if any."""
        self._cleared = asyncio.Event()
        """Set once the leftover files of the previous run are removed, so that jobs may write new ones."""
        self._more_waits = asyncio.Event()
        self._has_ended = False
        self._previous: list[bytes] = []  # the tables of the manifest before the newest
        self._outputs: dict[str, bytes] = {}  # by job: its table, until a manifest names it
        self._running_jobs = 0
        self._is_unlink_due = False
        self._unlinking = asyncio.Lock()

    @property
    def is_busy(self) -> bool:
        """Whether a snapshot or a merge is in progress."""
        return bool(self._waiting) or (self._merge is not None and not self._merge.task.done())

    @property
    def finished_compaction(self) -> int:
        """The marker that chose the compaction in progress, once this node's merge is done; else 0."""
        compaction, merge = self._store.manifest.compaction, self._merge
        is_done = merge is not None and merge.compaction == compaction and merge.task.done()
        return compaction.chosen_index if compaction and is_done and not self._has_ended else 0

    @property
    def inherited_compaction(self) -> int:
        """The marker that chose the compaction in progress, if an earlier run has left it; else 0."""
        compaction = self._store.manifest.compaction
        is_inherited = compaction == self._inherited and not self._has_ended
        return compaction.chosen_index if compaction and is_inherited else 0

    @property
    def installable_compaction(self) -> int:
        """The compaction that the leader's next marker names, or 0. A small one that an earlier run has left
        need not be finished: a short run takes its only snapshot too early, and would never install any.
        Waiting for a large one would eventually stall writes."""
        if self.inherited_compaction and is_small(inputs_of(self._store.manifest)):
            return self.inherited_compaction
        return self.finished_compaction

    @property
    def keeps_replaced_tables(self) -> bool:
        """Whether one more snapshot may unlink table files: those of the previous manifest, or of a pause."""
        manifest = self._store.manifest
        return manifest.pause is not None or not set(self._previous) <= set(_digests(manifest))

    async def start(self) -> None:
        """Remove what a crash left, and continue the compaction that is in progress."""
        await self._io_thread.run(partial(self._clear_away, self._owner.pinned()))
        self._cleared.set()
        self._begin_merge()

    def submit(
        self,
        marker: Marker,
        frozen: FrozenMemtable,
        state: MachineState,
        pieces: Sequence[Piece],
        wait_s: float = 0.0,
    ) -> None:
        """Make the snapshot of a marker. `state` is a copy of the machine's state at the marker. `pieces` is
        the log after frozen.first, up to frozen.point; the log keeps it until the snapshot is made. It begins
        after `wait_s`, or when the next one is submitted.
        """
        assert marker.snapshot and state.applied == frozen.point
        if self._has_ended:
            return
        self._waiting.append(_Work(marker, frozen, state, pieces, wait_s))
        if len(self._waiting) > 1:
            self._more_waits.set()
        if self._pipeline is None or self._pipeline.done():
            self._pipeline = asyncio.create_task(self._work_off())

    async def drop_table(self, digest: bytes) -> bool:
        """Unlink a table, which may be missing, and the older manifests that name it. False if the table is
        needed, or if a job may have written it for the next manifest."""
        disk, directory = self._disk, self._store.directory
        if self.is_busy or self._has_ended:
            return False
        needed = {*_digests(self._store.manifest), *self._outputs.values()}
        if digest in needed or digest in self._owner.pinned():
            return False

        def unlink() -> bool:
            if not unlink_naming(disk, directory, digest):
                return False
            with contextlib.suppress(FileNotFoundError):
                disk.unlink(posixpath.join(directory, names.table_name(digest)))
            return True

        return bool(await self._io_thread.run(unlink))

    async def unlink_unneeded(self) -> None:
        """Unlink the files that are no longer needed. While a job runs, this is postponed until it ends,
        because the name of its output is not known yet."""
        self._is_unlink_due = True
        await self._unlink_if_due()

    async def _unlink_if_due(self) -> None:
        async with self._unlinking:
            if self._is_unlink_due and not self._running_jobs and not self._has_ended:
                self._is_unlink_due = False
                named = [*self._previous, *_digests(self._store.manifest)]
                keep = [*named, *self._outputs.values(), *self._owner.pinned()]
                await self._on_disk(partial(self._unlink_except, keep))

    async def drain(self) -> None:
        """Wait until every submitted snapshot is made, or the pipeline has failed."""
        if self._pipeline is not None:
            await asyncio.wait([self._pipeline])

    def stop(self) -> None:
        """Stop immediately, and accept no more work. The log still has whatever is in no snapshot."""
        self._has_ended = True
        for task in self._running():
            task.cancel()

    async def close(self) -> None:
        """Stop, and wait until nothing runs any more."""
        self.stop()
        if running := self._running():
            await asyncio.wait(running)
        self._waiting.clear()
        self._pipeline = None  # The traceback of a cancelled task refers to its memtable and its tables.

    def _running(self) -> list[asyncio.Task[Any]]:
        tasks = [self._pipeline, self._merge.task if self._merge else None]
        return [task for task in tasks if task is not None and not task.done()]

    async def _work_off(self) -> None:
        try:
            await self._cleared.wait()  # the clean-up would also remove what a job has written by then
            while self._waiting and not self._has_ended:
                await self._let_others_first(self._waiting[0].wait_s)
                await self._checkpoint(self._waiting[0])
                self._waiting.popleft()
        except Exception as error:
            self._fail(error)

    async def _let_others_first(self, wait_s: float) -> None:
        if wait_s and len(self._waiting) == 1:
            self._more_waits.clear()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._more_waits.wait(), wait_s)

    async def _checkpoint(self, work: _Work) -> None:
        before = self._store.manifest
        assert work.frozen.first == before.point, "markers are worked off in order, each once"
        flushed = await self._flush(work, before.block_bytes)
        merged = None
        if installs(before, work.marker):
            assert self._merge is not None and self._merge.compaction == before.compaction
            merged = await self._merge.task
            self._merge = None
        manifest = next_manifest(before, work.state, work.marker, flushed, merged)

        def make_durable() -> tuple[Table, ...]:
            write_manifest(self._disk, self._store.directory, manifest)
            return self._store.open_tables(manifest)

        self._store.adopt(manifest, await self._on_disk(make_durable))
        self._previous = _digests(before)
        self._outputs.pop(store_jobs.FLUSH, None)
        if merged is not None:
            del self._outputs[store_jobs.MERGE]
        self._owner.snapshot_made(manifest, layout_digest(manifest), work.marker)
        if self._has_ended:
            return  # the new snapshot differs from the majority's (R5): keep the ones before it
        await self.unlink_unneeded()
        self._begin_merge()

    async def _flush(self, work: _Work, block_bytes: int) -> TableRef | None:
        frozen = work.frozen
        if not frozen.size_bytes:
            return None
        params: FlushRequest = {
            "directory": self._store.directory,
            "block_bytes": block_bytes,
            "pieces": list(work.pieces),
            "first": frozen.first.index + 1,
            "last": frozen.point.index,
            "skipped": frozen.skipped,
        }
        while True:
            try:
                return await self._job(store_jobs.FLUSH, params)
            except DiskFull:
                await self._unlink_if_due()
                await asyncio.sleep(DISK_FULL_RETRY_S)

    def _begin_merge(self) -> None:
        """Begin the compaction in the manifest, unless it is running already."""
        manifest = self._store.manifest
        if manifest.compaction is None or self._merge is not None or self._has_ended:
            return
        params: MergeRequest = {
            "directory": self._store.directory,
            "block_bytes": manifest.block_bytes,
            "inputs": [digest.hex() for digest in manifest.compaction.inputs],
            "drop_tombstones": drops_tombstones(manifest),
        }
        task = asyncio.create_task(self._merging(params))
        task.add_done_callback(self._merge_ended)
        self._merge = _Merge(manifest.compaction, task)

    async def _merging(self, params: MergeRequest) -> TableRef | None:
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        polls, free_bytes = 1, 0
        while True:
            try:
                output = await self._job(store_jobs.MERGE, params)
                break
            except DiskFull:
                await self._unlink_if_due()
                free_bytes = await self._back_off(polls, free_bytes)
                polls = min(2 * polls, _BACKOFF_POLLS_MAX)
        self._owner.merged(loop.time() - began_s, output.raw_bytes if output else 0)
        await self._unlink_if_due()
        return output

    async def _back_off(self, polls: int, free_bytes: int) -> int:
        """Wait before the next attempt at a merge, because each one fills the disk for the log too.

        `free_bytes` was measured before the failed attempt. Returns the newest measurement."""
        directory, inputs = self._store.directory, inputs_of(self._store.manifest)
        input_bytes = sum(table.file_bytes for table in self._store.tables if table.ref in inputs)
        log.warning(
            "a merge of %d bytes does not fit into %s; retrying in %g s, or when disk space is freed",
            *(input_bytes, directory, polls * DISK_FULL_RETRY_S),
        )
        self.merge_lacks_space = True
        lowest_bytes = free_bytes
        for _ in range(polls):
            await asyncio.sleep(DISK_FULL_RETRY_S)
            try:
                free_bytes = await self._io_thread.run(partial(self._disk.free_bytes, directory))
            except OSError as error:
                log.warning("cannot measure the free space under %s: %s", directory, error)
            lowest_bytes = min(lowest_bytes, free_bytes)
            if free_bytes - lowest_bytes > _BACKOFF_GAIN_SHARE * input_bytes:
                break
        self.merge_lacks_space = False
        return free_bytes

    def _merge_ended(self, task: asyncio.Task[TableRef | None]) -> None:
        if not task.cancelled() and isinstance(error := task.exception(), Exception):
            self._fail(error)

    async def _job(self, job: HelperJob[RequestT, TableResult], params: RequestT) -> TableRef | None:
        """Run a job that writes a table. Run it again if its helper died, or if a file that it reads was
        corrupt and is repaired. Attempts are counted for each file, because many may be corrupt."""
        attempts: Counter[object] = Counter()
        while True:
            try:
                return await self._attempt(job, params)
            except StorageFailed:
                attempts["helper"] += 1
                if attempts["helper"] == ATTEMPTS_MAX:
                    raise
                await asyncio.sleep(RETRY_S)
            except Corrupt as error:
                corrupt = error.detail.get("path")
                attempts[corrupt] += 1
                if attempts[corrupt] == ATTEMPTS_MAX or not await self._owner.repair_file(error):
                    raise

    async def _attempt(self, job: HelperJob[RequestT, TableResult], params: RequestT) -> TableRef | None:
        async with self._unlinking:
            self._running_jobs += 1
        try:
            fields = (await self._jobs.run(job, params))["table"]
        finally:
            self._running_jobs -= 1
        if not fields:
            return None
        output = TableRef(*fields)
        self._outputs[job] = output.digest
        return output

    async def _on_disk(self, work: Callable[[], Any]) -> Any:
        """Do small disk work in the I/O thread. Repeat it if the disk was full, and once if a corrupt table
        was repaired."""
        is_repaired = False
        while True:
            try:
                return await self._io_thread.run(work)
            except Corrupt as error:
                if is_repaired or not await self._owner.repair_file(error):
                    raise
                is_repaired = True
            except OSError as error:
                if not is_full(error):
                    raise StorageFailed(f"a snapshot could not be written: {error}") from error
                await asyncio.sleep(DISK_FULL_RETRY_S)

    def _clear_away(self, keep: list[bytes]) -> None:
        remove_temporaries(self._disk, self._store.directory)
        kept = kept_manifests(self._disk, self._store.directory)
        self._previous = [digest for manifest in kept for digest in _digests(manifest)]
        self._unlink_except([*keep, *self._previous])

    def _unlink_except(self, keep: list[bytes]) -> None:
        """Unlink old manifests, and the tables that are neither in the newest one nor in `keep`, which has
        those of the one before.

        Unlink nothing while writes are paused: an operator may be copying the directory.
        """
        if self._store.manifest.pause is None:
            remove_old(self._disk, self._store.directory)
            self._store.collect(keep)

    def _fail(self, error: Exception) -> None:
        if not self._has_ended:
            self._has_ended = True
            self._owner.failed(error)


def _digests(manifest: Manifest) -> list[bytes]:
    return [table.digest for table in manifest.tables]
