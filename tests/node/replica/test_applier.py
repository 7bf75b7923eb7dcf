"""The applier turns committed frames into rows. These tests interrupt it while it waits for an I/O thread.

Most tests drive an `Applier` on a real log and store, without the rest of the replica. They play the
replica's part: `appended` hands it frames to keep in memory, and `committed` lets it apply them. With
`soon=True` it does so in a later turn of the event loop. It reads back from the log any frame that is not in
memory.
"""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from neumann.config import Config, StoreConfig
from neumann.env import Env, File
from neumann.env.disk import RealDisk
from neumann.format.change_page import PAGE_BYTES, ChangePage
from neumann.format.command import VALUE, decode, encode_put, pack_value, row_key
from neumann.format.frame import Frame, Kind
from neumann.format.names import Paths
from neumann.node.replica import applier
from neumann.node.replica.applier import Applier
from neumann.node.replica.archive_lag import ArchiveLag
from neumann.node.replica.core_setup import make_core
from neumann.node.replica.files.repair import ReplicaRepair
from neumann.node.replica.files.sealed_segments import SealedSegments
from neumann.node.replica.log_time import LogTime
from neumann.node.replica.opening import open_replica
from neumann.node.replica.peers import Peers
from neumann.node.replica.proposer import PendingFrame, Proposer
from neumann.runtime import real_env
from neumann.storage.machine.state import MachineState
from tests.node.replica.context import LoneContext
from tests.support.nodes import config_of, one_node, put, unhandled_errors
from tests.support.page_cache import has_page_cache
from tests.support.polling import until

pytestmark = pytest.mark.integration


class HeldDisk(RealDisk):
    """A disk on which opening a segment for reading waits for `gate`. `held` is set while something waits."""

    def __init__(self) -> None:
        self.gate, self.held = threading.Event(), threading.Event()
        self.gate.set()

    def open(self, path: str, *, write: bool = False, create: bool = False) -> File:
        if path.endswith(".wal") and not write:
            self.held.set()
            assert self.gate.wait(10)
        return super().open(path, write=write, create=create)


class ApplierBench:
    """An applier on a stopped node's data directory, without the rest of the replica.

    `frames` holds the frames of the log that are not applied yet, and `failures` the errors that were
    reported.
    """

    def __init__(self, config: Config, env: Env) -> None:
        opened = open_replica(env.disk, Paths(config.node.data_dir), config, 1)
        self.log, self.store = opened.wal, opened.store
        self.frames: list[Frame] = list(
            self.log.read_frames(opened.manifest.point.index, self.log.last.index)
        )

        context = self.context = LoneContext(env, config)
        context.identity, context.wal, context.store = opened.identity, opened.wal, opened.store
        context.state = MachineState.from_manifest(opened.manifest)
        context.raft = make_core(env, config, opened)
        self.failures = context.failures

        repair = ReplicaRepair(context, SealedSegments(context))
        proposer = Proposer(context, LogTime(context, Peers(context, repair)))
        self.applier = Applier(context, repair, proposer, ArchiveLag(), 0)

    async def wait_until_applied(self, frame: Frame) -> None:
        """Wait until the applier is idle, and check that it has applied up to this frame, without error."""
        last = frame.header.last_index
        await until(lambda: bool(self.failures) or self.applier.applied_index == last, "it is applied")

        finished_reads: list[object] = []
        self.context.io_threads.read.submit(lambda: None, lambda *_: finished_reads.append(1))
        await until(lambda: bool(finished_reads), "all reads before this one have ended")
        await until(lambda: not self.applier._scheduled, "no other turn follows")

        assert not self.failures
        assert self.applier.applied_index == last

    def close(self) -> None:
        """Close everything in the directory."""
        self.context.close()
        self.log.close()


@asynccontextmanager
async def applier_bench(root: Path, *commands: bytes) -> AsyncIterator[ApplierBench]:
    """Yield an applier that has yet to apply these commands, each in a frame of its own.

    Its store has no cache, and has the row "cold" with the value 1 in a table file. So a condition on that
    row makes the applier wait for the disk.
    """
    config = replace(config_of(root), store=StoreConfig(cache_bytes_max=0, disk_free_bytes_min=0))
    async with one_node(config) as node:
        await node.write(put("cold", 1))
        await node.snapshot()
        for command in commands:
            await node.write(command)

    env = real_env()
    env.disk = HeldDisk()
    bench = ApplierBench(config, env)

    try:
        # A leader logs a marker when it stops (see Replica.record_activity).
        *bench.frames, stop_marker = bench.frames
        assert stop_marker.header.kind == Kind.MARKER
        assert len(bench.frames) == len(commands)
        yield bench
    finally:
        bench.close()


async def test_a_frame_that_waits_for_its_rows_is_applied_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bug: a long run of frames is cut off, and another turn is scheduled. That turn also began while a frame
    waited for rows from the disk, and applied the frame a second time."""
    condition = (VALUE, pack_value(1))
    conditional = encode_put("t", "cold", pack_value(2), condition)

    async with applier_bench(tmp_path, put("a"), conditional) as bench:
        with unhandled_errors() as errors, monkeypatch.context() as patch:
            patch.setattr(applier, "_ENTRIES_PER_TURN", 1)
            bench.applier.appended(bench.frames, None)
            bench.applier.committed(bench.frames[-1].header.last_index, soon=False)
            bench.applier.wake()
            await bench.wait_until_applied(bench.frames[-1])

        assert not errors

        version = bench.store.get(row_key("t", "cold"))
        assert version is not None
        assert version[0] == pack_value(2)


@pytest.mark.parametrize("is_own", [True, False], ids=["own frame", "other frame"])
async def test_only_an_own_frame_of_a_shared_store_reads_the_page_cache(tmp_path: Path, is_own: bool) -> None:
    """Bug: a member that caught up read a block for each of thousands of frames, in one turn of its loop."""
    conditional = encode_put("t", "cold", pack_value(2), (VALUE, pack_value(1)))

    async with applier_bench(tmp_path, conditional) as bench:
        (frame,) = bench.frames
        (table,) = bench.store.tables
        table._fingerprints[:1] = table._read_fingerprints(0)  # This store has no cache for filters.
        bench.context.page = ChangePage(memoryview(bytearray(PAGE_BYTES)).cast("Q"))
        if is_own:
            own = PendingFrame(frame.header.term, [], [decode(conditional)], 0, 0)
            bench.applier._proposer.pending[frame.header.first_index] = own

        bench.applier.appended(bench.frames, None)
        bench.applier.committed(frame.header.last_index, soon=False)
        is_applied_at_once = bench.applier.applied_index == frame.header.last_index
        await bench.wait_until_applied(frame)

        assert is_applied_at_once == (is_own and has_page_cache(Path(table.path)))
        version = bench.store.get(row_key("t", "cold"))
        assert version is not None
        assert version[0] == pack_value(2)


async def test_committed_entries_are_read_back_during_a_truncation(tmp_path: Path) -> None:
    """Bug: during a truncation above the commit index, the log refused reads below it. The applier failed,
    and the node stopped."""
    async with applier_bench(tmp_path, put("a"), put("b"), put("c")) as bench:
        disk = bench.log.files.disk
        assert isinstance(disk, HeldDisk)
        committed = bench.frames[1]

        # Commit "a" and "b", and block the applier while it reads them back from the log.
        disk.held.clear()
        disk.gate.clear()
        bench.applier.committed(committed.header.last_index, soon=False)
        await until(disk.held.is_set, "the log is being read")

        # Truncate "c", which is not committed, and let the read continue.
        bench.log.stage((), committed.header.last_index)
        bench.applier.appended((), committed.header.last_index)
        disk.gate.set()

        await bench.wait_until_applied(committed)


async def test_a_frame_that_is_read_back_is_counted_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bug: a frame that was both in memory and read back counted against the memory limit forever, until no
    frame was kept in memory any more.
    """
    async with applier_bench(tmp_path, put("a"), put("b"), put("c")) as bench:
        first, second, third = bench.frames
        monkeypatch.setattr(applier, "_TAIL_BYTES_MAX", len(second.data))

        # Memory has space for one frame. The second is kept there, and the first must be read back.
        bench.applier.appended([second], None)
        bench.applier.committed(second.header.last_index, soon=False)
        assert bench.applier.applied_index < first.header.first_index, "the first frame is read back"
        await bench.wait_until_applied(second)

        # That space is free again, so the third frame is applied immediately, without a read.
        bench.applier.appended([third], None)
        bench.applier.committed(third.header.last_index, soon=False)
        assert bench.applier.applied_index == third.header.last_index, "the third is in memory"


async def test_applying_lets_the_event_loop_do_its_other_work_first(tmp_path: Path) -> None:
    async with applier_bench(tmp_path, put("a")) as bench:
        applied_at_callback: list[int] = []
        before = bench.applier.applied_index
        asyncio.get_running_loop().call_soon(lambda: applied_at_callback.append(bench.applier.applied_index))

        bench.applier.appended(bench.frames, None)
        bench.applier.committed(bench.frames[-1].header.last_index, soon=True)
        await bench.wait_until_applied(bench.frames[-1])

        assert applied_at_callback == [before]


@pytest.mark.parametrize("reads_from_disk", [False, True], ids=["in a later turn", "after a read from disk"])
async def test_an_error_while_applying_a_frame_ends_the_replica(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reads_from_disk: bool
) -> None:
    """Bug: if a frame was applied in a later turn of the event loop, an error was only logged. The next
    commit read the frame back and applied it again, on top of the results of the first attempt."""
    condition = (VALUE, pack_value(1)) if reads_from_disk else None

    async with applier_bench(tmp_path, encode_put("t", "cold", pack_value(2), condition)) as bench:
        with unhandled_errors() as errors, monkeypatch.context() as patch:
            patch.setattr(applier, "apply_data", Mock(side_effect=AssertionError("no")))
            bench.applier.appended(bench.frames, None)
            bench.applier.committed(bench.frames[-1].header.last_index, soon=True)
            await until(lambda: bool(errors), "it is applied")

        assert [str(error) for error in bench.failures] == ["no"]


async def test_the_next_frame_is_made_before_the_last_one_is_applied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader proposes first, so that followers can write and sync that frame while it applies."""
    async with one_node(config_of(tmp_path)) as node:
        assert node.replica is not None
        raft = node.replica.raft
        events: list[str] = []
        second_writes: list[asyncio.Task[tuple[int, int]]] = []
        propose, applied = raft.propose, raft.applied

        def proposing(frame: Frame) -> None:
            events.append(f"proposed {frame.header.first_index - start}")
            propose(frame)
            # The second write arrives while the first is being proposed.
            if not second_writes:
                second_writes.append(asyncio.create_task(node.write(put("b"))))

        def applying(index: int) -> None:
            events.append(f"applied {index - start}")
            applied(index)

        start = raft.last.index
        monkeypatch.setattr(raft, "propose", proposing)
        monkeypatch.setattr(raft, "applied", applying)

        await node.write(put("a"))
        await second_writes[0]

        assert events == ["proposed 1", "proposed 2", "applied 1", "applied 2"]
