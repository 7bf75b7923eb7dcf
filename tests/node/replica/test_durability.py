"""What a replica makes durable, what it reports, and what happens if the disk fails meanwhile.

`Durability` writes and syncs the vote and the log, and only then sends the replies that promise them. Work is
first *staged*, and `write` then starts a batch. The *core* is the Raft state machine, which learns from
`durable` how far the log is synced.

The *sync mark* is a file that records how far the log is durable. It must be lowered before the log is
truncated. Rule numbers refer to docs/internals/architecture.md.
"""

import asyncio
import errno
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest.mock import patch

import pytest

from neumann.config import Config
from neumann.env import Disk, File
from neumann.env.disk import RealDisk, RealFile
from neumann.errors import StorageFailed
from neumann.format import frame as frame_format
from neumann.format import names, node_files
from neumann.format.frame import Frame, Kind
from neumann.format.ids import Candidate, LogPoint, Timeline
from neumann.format.message import Message, VoteReply
from neumann.format.node_files import SyncMark, Vote
from neumann.node.replica.durability import Durability
from neumann.node.replica.peers import Peers
from neumann.node.replica.replica import Replica
from neumann.node.replica.sync_mark import SyncMarkWriter
from neumann.runtime import real_env
from neumann.storage.wal import Log, LogFiles, Synced, TwoSlotFile
from tests.node.replica.context import LoneContext
from tests.support.nodes import (
    cluster,
    configs_of,
    is_formed,
    leads,
    put,
    start,
    suspend_election_timeouts,
    write_rows,
)
from tests.support.polling import until

BASE = LogPoint(0, 0, 1)


class _FailingFile:
    """A file whose fdatasync fails."""

    def __init__(self, file: File) -> None:
        self._file = file

    def __getattr__(self, name: str) -> object:
        return getattr(self._file, name)

    def sync(self) -> None:
        raise OSError(errno.EIO, "Input/output error")


class _FailingDisk(RealDisk):
    """A disk that can't sync the sync mark."""

    def open(self, path: str, *, write: bool = False, create: bool = False) -> File:
        file = super().open(path, write=write, create=create)
        return _FailingFile(file) if path.endswith(names.SYNC_MARK) else file  # type: ignore[return-value]


def _frame(last: LogPoint) -> Frame:
    """Return a frame of term 1 with one entry, which follows `last`."""
    return frame_format.encode(Kind.DATA, last.index + 1, 1, last.index + 1, last.chain, [b"\xc0"])


def _mark(*, index: int, offset: int = 0, term: int = 1, chain: int = 0) -> SyncMark:
    """Return a sync mark in the first segment, which names no manifest."""
    return SyncMark(
        segment_first=1, offset=offset, index=index, term=term, chain=chain, manifest_index=0, manifest_term=0
    )


class _Bench(LoneContext):
    """An empty log that begins after BASE, and its `Durability`, without the rest of a replica.

    Attributes:
        sent: The replies, in the order in which they went out.
        notified: The (last index, count of truncations) of each report that the log is durable.
        writes_again: Whether each such report starts the next batch, as it does in a replica.
    """

    def __init__(self, root: Path, mark: SyncMark, mark_disk: Disk, *, writes_again: bool) -> None:
        super().__init__(real_env(), Config())
        disk = RealDisk()
        self.wal = Log.create(LogFiles(disk, f"{root}/wal", b"c" * 16, Timeline(1, 1)), BASE, 1 << 20)
        self.raft = SimpleNamespace(floor=(0, 0))  # type: ignore[assignment]

        path = f"{root}/{names.SYNC_MARK}"
        TwoSlotFile(disk, path, node_files.encode_mark_slot, node_files.decode_mark).create(mark)
        mark_file = TwoSlotFile(mark_disk, path, node_files.encode_mark_slot, node_files.decode_mark)
        vote_file = TwoSlotFile(disk, f"{root}/vote", node_files.encode_vote_slot, node_files.decode_vote)
        vote_file.create(Vote())
        self.files = (mark_file, vote_file)
        for file in self.files:
            file.read()

        self.sent: list[Message] = []
        self.notified: list[tuple[int, int]] = []
        self.writes_again = writes_again
        peers = cast(Peers, SimpleNamespace(send=lambda _, message: self.sent.append(message)))
        marks = SyncMarkWriter(self, mark_file, mark)
        self.durability = Durability(self, peers, marks, Vote(), vote_file)

    def durable(self, synced: Synced | None, vote: tuple[int, Candidate] | None, truncations: int) -> None:
        if synced is not None:
            self.notified.append((synced.point.index, truncations))
        if self.writes_again:
            self.durability.write()

    def close(self) -> None:
        super().close()
        for held in (self.wal, *self.files):
            held.close()


@contextmanager
def _bench(
    tmp_path: Path, mark: SyncMark, mark_disk: Disk, *, writes_again: bool = False
) -> Iterator[_Bench]:
    bench = _Bench(tmp_path, mark, mark_disk, writes_again=writes_again)
    try:
        yield bench
    finally:
        bench.close()


async def test_a_replica_fails_and_stops_if_its_sync_mark_can_not_be_lowered(tmp_path: Path) -> None:
    """Bug: a truncation waits for a lower sync mark. If that could not be written, the waiting work never
    ended, and stopping the node took forever.
    """
    with _bench(tmp_path, _mark(index=2), _FailingDisk()) as bench:
        first = _frame(BASE)
        bench.wal.stage([first, _frame(first.header.end)])
        bench.wal.stage((), 1)  # Truncate after index 1, which is below the mark.
        bench.durability.write()

        await until(lambda: bool(bench.failures), "the failure is reported")
        assert isinstance(bench.failures[0], StorageFailed)
        async with asyncio.timeout(5):
            await bench.durability.stop()


async def test_replies_go_out_in_the_order_of_staging(tmp_path: Path) -> None:
    """Bug: a reply that was staged during a write overtook those that waited for the disk. The core heard of
    the durable frames first, and its next replies were sent first. A refused vote arrived before the granted
    one.
    """
    replies = [
        VoteReply(term=1, granted=number == 0, pre=False, candidate=bytes([number]) * 16)
        for number in range(3)
    ]
    mark = _mark(index=0, term=0, chain=BASE.chain)
    with _bench(tmp_path, mark, RealDisk(), writes_again=True) as bench:
        durability, sent = bench.durability, bench.sent

        # The granted vote must be written. The two refusals are staged during that write.
        durability.stage((1, Candidate("n2", replies[0].candidate)), [("n2", replies[0])], truncations=0)
        durability.write()
        for reply in replies[1:]:
            durability.stage(None, [("n2", reply)], truncations=0)
            durability.write()

        assert sent == [], "nothing is promised before it is durable"
        await until(lambda: len(sent) == 3 or bool(bench.failures), "three answers")
        assert sent == replies
        assert not bench.failures
        await durability.stop()


async def test_a_durable_end_is_reported_with_the_truncations_before_it(
    tmp_path: Path,
) -> None:
    """Bug 29: a frame that is written, cut off and written again looks the same each time. So the core must
    know which of the two is durable. A batch that begins with a truncation waits for the sync mark, and more
    is staged meanwhile."""
    mark = _mark(index=2)
    with _bench(tmp_path, mark, RealDisk(), writes_again=True) as bench:
        log, durability, notified = bench.wal, bench.durability, bench.notified
        first = _frame(BASE)
        second = _frame(first.header.end)

        def write(frames: list[Frame], *, truncate_after: int | None, truncations: int) -> None:
            log.stage(frames, truncate_after)
            durability.stage(None, [], truncations)
            durability.write()

        write([first, second], truncate_after=None, truncations=0)
        await until(lambda: len(notified) == 1, "the first write")

        # The second frame is cut off and written again, twice in a row.
        write([second], truncate_after=1, truncations=1)
        write([second], truncate_after=1, truncations=2)

        await until(lambda: len(notified) == 3 or bool(bench.failures), "the others")
        assert notified == [(2, 0), (2, 1), (2, 2)]
        assert not bench.failures
        await durability.stop()


async def test_the_sync_mark_never_points_beyond_the_durable_log(tmp_path: Path) -> None:
    """Bug: a batch had frames and then a truncation, while a sync mark was being written. The mark was then
    "lowered" to an index that was not synced yet. After a crash the node took its own log for corrupt
    (R16)."""
    context = LoneContext(real_env(), Config())
    path = f"{tmp_path}/{names.SYNC_MARK}"
    file = TwoSlotFile(RealDisk(), path, node_files.encode_mark_slot, node_files.decode_mark)
    written = _mark(index=40, offset=10)
    file.create(written)
    file.read()
    gate = threading.Event()

    mark_writer = SyncMarkWriter(context, file, written)

    # The log is synced up to index 60, and the write of that mark waits in a blocked I/O thread.
    context.io_threads.mark.submit(lambda: gate.wait(10), lambda *_: None)
    mark_writer.synced(segment_first=1, offset=20, index=60, term=1, chain=0)
    await until(lambda: mark_writer._in_flight is not None, "the mark is being written")

    # A truncation after index 80 asks to "lower" the mark to there.
    lowered: list[object] = []
    mark_writer.lower(written._replace(index=80, offset=30), lowered.append)
    gate.set()

    await until(lambda: bool(lowered), "the log may be cut")
    context.close()

    _, mark = file.read()
    assert mark.index == 60


@pytest.mark.integration
async def test_frames_of_an_earlier_term_count_as_durable(tmp_path: Path) -> None:
    """Bug: only frames of the current term counted as durable. A node that returned after a change of leader
    took no snapshot, and gave no peer a segment, until it had the end of the log."""
    configs = [replace(c, raft=replace(c.raft, inflight_bytes_max=4096)) for c in configs_of(tmp_path, 3)]
    running = [await start(config) for config in configs]
    # For each sync of the returning node: what was synced, its current term, and its durable index.
    syncs: list[tuple[Synced, int, int]] = []
    real_durable = Replica.durable

    def durable(replica: Replica, synced: Synced | None, *rest: tuple[int, Candidate] | int | None) -> None:
        real_durable(replica, synced, *rest)  # type: ignore[arg-type]
        if synced is not None and replica.raft.node_id == behind.node.config.node.id:
            syncs.append((synced, replica.raft.term, replica.raft.durable_index))

    try:
        await until(lambda: is_formed(running), "formed")
        leader = next(member for member in running if leads(member.node))
        behind, other = (member for member in running if member is not leader)

        # One follower misses 30 writes and a change of leader.
        running.remove(behind)
        await behind.stop()
        for key in range(30):
            await write_rows(leader.node, range(key, key + 1), "x" * 500)
        written = leader.node.applied_index
        suspend_election_timeouts(running)
        await leader.node.leader_transfer(other.node.config.node.id)

        # It returns, and gets those frames a few at a time, because little may be in flight.
        with patch.object(Replica, "durable", durable):
            restarted = await start(behind.node.config)
            running.append(restarted)
            await until(lambda: restarted.node.applied_index > written, "it has caught up")
    finally:
        await asyncio.gather(*(member.stop() for member in running))

    of_earlier_terms = [(synced, index) for synced, term, index in syncs if synced.point.term < term]
    assert of_earlier_terms
    for synced, durable_index in of_earlier_terms:
        assert durable_index == synced.point.index


@pytest.mark.integration
async def test_the_nodes_of_a_cluster_never_sync_their_log_on_the_event_loop(tmp_path, monkeypatch) -> None:
    """A leader whose disk hangs must keep writing through the disks of its followers, and answer /health.

    A node without ports does sync there if its disk is fast, so the syncs of this test take no time.
    """
    threads = set()

    async with cluster(tmp_path) as running:
        [leader] = [each.node for each in running if leads(each.node)]
        with monkeypatch.context() as patched:
            patched.setattr(RealFile, "sync", lambda file: threads.add(threading.current_thread()))
            for number in range(50):
                await leader.write(put("k", number))

    assert threads
    assert threading.current_thread() not in threads
