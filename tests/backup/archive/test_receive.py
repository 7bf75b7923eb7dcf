"""wal-receive with a real node: committed entries are in the archive at once, even after a kill."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import subprocess
import sys
import threading
import uuid
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from typing import Any

import pytest

from neumann.backends.base import Backend
from neumann.backends.directory import DirectoryBackend
from neumann.backends.router import Backends
from neumann.backup.archive.catalog import Catalog
from neumann.backup.archive.log_check import check_log
from neumann.backup.archive.receive import receive
from neumann.backup.archive.receive_parts import Closer, LogDescription, PartWriter
from neumann.backup.archive.receive_source import Source
from neumann.backup.archive.sources import source
from neumann.backup.restorable.survey import survey
from neumann.env.files import write_new
from neumann.env.io_thread import RealIoThread
from neumann.env.net import RealNet
from neumann.errors import ArchiveGap, NotFound, Unavailable, WrongHistory
from neumann.format import command, frame, names, special
from neumann.format import history as history_format
from neumann.format.frame import Frame, Kind, decode_run
from neumann.format.special import Marker
from neumann.node.node import Node
from tests.backup.archive.archiving import HISTORY
from tests.backup.archive.receiving import DISK, Receiving
from tests.sim.disk import SimDisk
from tests.support import remotes
from tests.support.nodes import config_of, one_node, put, start, write_rows
from tests.support.polling import until
from tests.support.pushing import contents, write_history


@contextlib.asynccontextmanager
async def node_at(root: Path) -> AsyncIterator[tuple[Node, Receiving]]:
    """A node that answers RPC, and a receiver for it."""
    config = config_of(root)
    archive = root / "archive"
    archive.mkdir(exist_ok=True)
    running = await start(config)
    try:
        await until(lambda: running.node.replica is not None and running.node.replica.leads, "it leads")
        yield running.node, Receiving(config.node.listen, archive)
    finally:
        await running.stop()


def commit_of(node: Node) -> int:
    assert node.replica is not None
    return node.replica.raft.commit_index


def seal(node: Node) -> None:
    assert node.replica is not None
    node.replica.duties.propose_marker(seal=True)


def archived_end(archive: Path) -> int:
    """The last entry that a restore from this archive would have."""
    found = survey(DISK, source(DISK, wal_dir=str(archive)), bodies=True)
    assert not found.check.problems
    assert len(found.check.ranges) == 1
    assert found.check.ranges[0].first_index == 1
    (window,) = next(iter(found.recoverable.values()))
    assert window.last_index == found.check.ranges[0].last_index
    return window.last_index


async def test_frames_are_there_as_they_commit_and_segments_as_they_are_sealed(tmp_path: Path) -> None:
    async with node_at(tmp_path) as (node, receiving), receiving.running():
        for number in range(3):
            await write_rows(node, range(50), number)
            await until(lambda: receiving.through == commit_of(node), "what is committed is received")
            assert archived_end(receiving.archive) == commit_of(node)
            seal(node)
        await write_rows(node, range(10))
        await until(lambda: receiving.through == commit_of(node), "all is received")
        assert node.replica is not None
        segments = {s.name: Path(s.path) for s in node.replica.wal.segments() if s.sealed}
        there = {path.name: path.read_bytes() for path in receiving.archive.iterdir()}
        assert {name: path.read_bytes() for name, path in segments.items()} == {
            name: data for name, data in there.items() if names.parse_segment(name)
        }
        (part,) = [name for name in there if names.parse_part(name)]
        open_segment = Path(node.replica.wal.segments()[-1].path).read_bytes()
        assert open_segment.startswith(there[part])
        assert len(there) == len(segments) + 2


class SlowToClose(DirectoryBackend):
    """Creates no file before `may_close` is set."""

    may_close = threading.Event()

    def create(self, name: str, data: bytes) -> None:
        self.may_close.wait()
        super().create(name, data)


async def test_the_next_segment_is_received_while_one_is_closed(tmp_path: Path) -> None:
    """Bug: nothing was received while a whole segment was on its way, so a large one cost seconds."""
    async with node_at(tmp_path) as (node, receiving):
        async with receiving.running():
            await until(lambda: receiving.through > 0, "the archive has begun")
        io_thread, net = RealIoThread("close"), RealNet()
        slow = SlowToClose(DISK, str(receiving.archive), b"87654321")
        closer, target = Closer(slow, io_thread), receiving.target()
        task = asyncio.create_task(
            receive(Source(net.call, [receiving.address]), target, receiving.report, closer=closer)
        )
        seal(node)
        await until(lambda: len(closer.waiting) == 1, "a segment is being closed")
        await write_rows(node, range(50))
        await until(lambda: receiving.through == commit_of(node), "what is committed is received")
        assert not [*receiving.archive.glob("*.wal")]
        assert archived_end(receiving.archive) == commit_of(node)
        slow.may_close.set()
        await until(lambda: [*receiving.archive.glob("*.wal")] and not closer.waiting, "it is closed")
        assert archived_end(receiving.archive) == commit_of(node)
        task.cancel()
        await asyncio.wait([task])
        await net.close()
        io_thread.close()


async def test_a_receiver_continues_where_it_was(tmp_path: Path) -> None:
    """After a part that is whole, torn, or without frames or a header; after its segment was sealed."""
    async with node_at(tmp_path) as (node, receiving):
        for cut in (None, 0, 1, 40, 64, 100, -1, -40):
            async with receiving.running():
                await write_rows(node, range(20), str(cut))
                await until(lambda: receiving.through == commit_of(node), "received")
            (part,) = receiving.archive.glob("*.part")
            if cut is not None:
                part.write_bytes(part.read_bytes()[:cut])
            if cut in (64, -1):
                seal(node)
            await write_rows(node, range(20))
        async with receiving.running():
            await until(lambda: receiving.through == commit_of(node), "received")
        assert archived_end(receiving.archive) == commit_of(node)


async def test_a_part_that_was_sealed_by_a_killed_receiver_gets_its_name(tmp_path: Path) -> None:
    async with node_at(tmp_path) as (node, receiving):
        await write_rows(node, range(20))
        seal(node)
        async with receiving.running():
            # The seal is only proposed so far; every committed entry may be received before it.
            await until(lambda: any(receiving.archive.glob("*.wal")), "the sealed segment is received")
            await until(lambda: receiving.through == commit_of(node), "received")
        whole = sorted(receiving.archive.glob("*.wal"))
        part = Path(f"{whole[-1]}{names.PART}")
        for other in receiving.archive.glob("*.part"):
            other.unlink()
        part.write_bytes(whole[-1].read_bytes())
        whole[-1].unlink()
        async with receiving.running():
            await until(lambda: receiving.through == commit_of(node), "received")
        assert whole == sorted(receiving.archive.glob("*.wal"))
        assert not part.exists()


async def test_consul_6669_only_committed_frames_of_the_own_log_are_read(tmp_path: Path) -> None:
    """A second cluster joined the first by mistake. A request for the log says whose log it wants."""
    async with one_node(config_of(tmp_path)) as node:
        await write_rows(node, range(10))
        assert node.replica is not None
        own, commit = node.replica.identity, commit_of(node)
        base = node.replica.wal.base
        asked = [own.cluster_id, str(own.timeline), base.index, base.chain, 4096, 0.0]
        reached, _, data = await node.call("log.read", asked)
        frames = decode_run(data)
        assert reached >= commit
        assert frames[-1].header.last_index <= reached
        with pytest.raises(WrongHistory, match="was requested"):
            await node.call("log.read", [b"x" * 16, *asked[1:]])
        with pytest.raises(WrongHistory, match="this node is of cluster"):
            await node.call("segment.find", [b"x" * 16, asked[1], 1])
        assert await node.call("segment.find", [*asked[:2], commit + 1000]) == []
        with pytest.raises(WrongHistory, match="does not continue"):
            await node.call("log.read", [*asked[:3], 7, 4096, 0.0])
        last = frames[-1].header
        began = asyncio.get_running_loop().time()
        again = await node.call("log.read", [*asked[:2], *last.end[::2], 4096, 0.2])
        assert again[2] == b""
        assert asyncio.get_running_loop().time() - began >= 0.2


@pytest.mark.integration
async def test_a_log_that_was_dropped_before_it_was_received_is_a_gap(tmp_path: Path) -> None:
    async with node_at(tmp_path) as (node, receiving):
        await write_rows(node, range(10))
        async with receiving.running():
            await until(lambda: receiving.through == commit_of(node), "received")
        assert node.replica is not None
        for _ in range(3):
            await write_rows(node, range(10))
            await node.snapshot(10.0)
        replica = node.replica
        dropped = replica.wal.drop_before(replica.manifest.point.index)
        assert dropped is not None
        replica.raft.compact_to(replica.wal.base)
        dropped.run()
        with pytest.raises((ArchiveGap, NotFound)) as refused:
            await asyncio.wait_for(receiving.run(), 10)
        assert isinstance(refused.value, ArchiveGap)


@pytest.mark.parametrize("kind", ["host", "store"])
async def test_to_another_host_and_to_a_store(
    kind: str,
    tmp_path: Path,
    host: remotes.SshHost,
    bucket: remotes.Store,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name, value in {**host.environ, **bucket.environ}.items():
        monkeypatch.setenv(name, value)
    (tmp_path / "there").mkdir()
    store = f"s3://{remotes.BUCKET}/{uuid.uuid4()}"
    place = f"backup:{tmp_path}/there" if kind == "host" else store
    places, net = Backends(DISK), RealNet()
    try:
        async with node_at(tmp_path) as (node, receiving):
            for _ in range(2):
                await write_rows(node, range(20))
                target = places.backend(place)
                await receive(Source(net.call, [receiving.address]), target, receiving.report, once=True)
                assert receiving.through >= commit_of(node) - 1
                seal(node)
            await receive(Source(net.call, [receiving.address]), target, receiving.report, once=True)
            found = survey(places, source(places, wal_dir=place), bodies=True)
            assert not found.check.problems
            assert found.check.ranges[0].last_index == receiving.through
            assert any(names.parse_segment(name) for name in target.list())
    finally:
        places.close()
        await net.close()


@pytest.mark.integration
async def test_sigkill_at_random_moments_under_load(tmp_path: Path) -> None:
    """The real program is killed and restarted: it never has less than it reported, and finally
    everything."""
    async with node_at(tmp_path) as (node, receiving):
        script = (
            "import asyncio, sys\nfrom pathlib import Path\n"
            "from tests.backup.archive.receiving import Receiving\n"
            "asyncio.run(Receiving(sys.argv[1], Path(sys.argv[2])).run())\n"
        )
        stop = asyncio.Event()

        async def load() -> None:
            number = 0
            while not stop.is_set():
                await node.write(put(f"{number % 50}", "x" * 500))
                number += 1
                if number % 100 == 0:
                    seal(node)

        loading = asyncio.create_task(load())
        for pause_s in (0.5, 0.7, 0.9, 1.1):
            process = subprocess.Popen(
                [sys.executable, "-c", script, receiving.address, str(receiving.archive)]
            )
            await asyncio.sleep(pause_s)
            process.send_signal(signal.SIGKILL)
            await asyncio.to_thread(process.wait)
        stop.set()
        await loading
        async with receiving.running():
            await until(lambda: receiving.through == commit_of(node), "received")
        assert archived_end(receiving.archive) == commit_of(node)
    assert check_log(Catalog(DISK, str(receiving.archive)), bodies=True).problems == []


def test_parts_of_other_timelines_are_left_alone(tmp_path: Path) -> None:
    other = names.segment_name(HISTORY.timeline._replace(counter=9), 1) + names.PART
    (tmp_path / other).write_bytes(b"x")
    parts = PartWriter(
        DirectoryBackend(DISK, str(tmp_path), b"12345678"), LogDescription(HISTORY, HISTORY.base)
    )
    parts.resume()
    assert (tmp_path / other).read_bytes() == b"x"
    assert parts.last == HISTORY.base


def test_data_after_a_failed_fsync_is_written_again() -> None:
    """Bug: a receiver continued after an append whose fsync had failed. It called data durable that never
    reached the disk, because the next fsync took the pages for clean."""
    disk, frames = SimDisk(), list[Frame]()
    disk.make_dirs("/archive")
    end = HISTORY.base
    for number in range(3):
        row = command.encode_put("t", f"k{number}", command.pack_value("x" * 600))
        frames.append(frame.encode(Kind.DATA, end.index + 1, 1, number + 1, end.chain, [row]))
        end = frames[-1].header.end

    def resumed() -> PartWriter:
        parts = PartWriter(
            DirectoryBackend(disk, "/archive", b"12345678"), LogDescription(HISTORY, HISTORY.base)
        )
        parts.resume()
        return parts

    parts = resumed()
    parts.accept(frames[:1])
    disk.fail_sync(names.PART)
    with pytest.raises(OSError, match="Input/output"):
        parts.accept(frames[1:2])
    parts = resumed()
    parts.accept([one for one in frames if one.header.first_index > parts.last.index])
    disk = disk.crash(Random(0))
    assert resumed().last == end


def test_a_store_gets_bounded_parts() -> None:
    """Bug: an object can't grow, so each append sent the whole part again: 100 times the log. Parts that are
    bounded are one log to every reader, whenever the receiver is killed, and after one has lost its end."""
    disk, end = SimDisk(), HISTORY.base
    disk.make_dirs("/archive")
    write_history(disk, "/archive", HISTORY)
    frames = list[Frame]()
    for number in range(1, 41):
        row = command.encode_put("t", f"k{number}", command.pack_value("x" * 600))
        kind, body = (Kind.DATA, row) if number % 20 else special.encode(Marker(seal=True))
        frames.append(frame.encode(kind, end.index + 1, 1, number, end.chain, [body]))
        end = frames[-1].header.end

    def resumed() -> PartWriter:
        target = DirectoryBackend(disk, "/archive", b"12345678")
        target.capabilities = target.capabilities._replace(append=False)
        parts = PartWriter(target, LogDescription(HISTORY, HISTORY.base))
        parts.resume()
        return parts

    def parts_there() -> dict[str, bytes]:
        there = contents(disk, "/archive")
        return {name: data for name, data in there.items() if names.parse_part(name)}

    parts, before = resumed(), dict[str, bytes]()
    for number, one in enumerate(frames, 1):
        parts.accept([one])
        found = check_log(Catalog(disk, "/archive"), bodies=True)
        assert not found.problems
        assert [run.last_index for run in found.ranges] == [number]
        assert all(len(data) < 6 * 700 for data in parts_there().values())
        if number % 4 == 0:
            parts = resumed()
            assert parts.last.index == number
        if number % 20 == 0:
            for name, data in before.items():  # as if the receiver was killed before it had removed them
                write_new(disk, f"/archive/{name}", data)
            assert not check_log(Catalog(disk, "/archive"), bodies=True).problems
            parts = resumed()
            assert not parts_there()
            assert parts.last.index == number
        before = dict(list(parts_there().items())[2:])
    disk = SimDisk()
    disk.make_dirs("/archive")
    write_history(disk, "/archive", HISTORY)
    resumed().accept(frames[:1])
    parts = resumed()
    for one in frames[1:9]:
        parts.accept([one])
    second = sorted(parts_there())[1]
    cut = parts_there()[second][:-1]
    disk.unlink(f"/archive/{second}")
    write_new(disk, f"/archive/{second}", cut)
    parts = resumed()
    assert parts.last.index < 9
    assert len(parts_there()) == 1
    parts.accept(frames[parts.last.index :])
    assert not check_log(Catalog(disk, "/archive"), bodies=True).problems
    assert not parts_there()


def frames_of_log(count: int) -> list[Frame]:
    """A log after HISTORY; each twentieth frame seals its segment."""
    frames, end = list[Frame](), HISTORY.base
    for number in range(1, count + 1):
        row = command.encode_put("t", f"k{number}", command.pack_value("x" * 600))
        kind, body = (Kind.DATA, row) if number % 20 else special.encode(Marker(seal=True))
        frames.append(frame.encode(kind, end.index + 1, 1, number, end.chain, [body]))
        end = frames[-1].header.end
    return frames


@pytest.mark.parametrize("sealed", [0, 20])
@pytest.mark.parametrize("copied_bytes", [0, 30, 64, 3000])
def test_a_half_copied_segment_is_not_the_end_of_the_archive(
    tmp_path: Path, sealed: int, copied_bytes: int
) -> None:
    """Bug: beside `cp %p DIR/%f`, a receiver resumed inside the copy. It deleted its own longer part, and
    stored the rest as an overlapping segment."""
    frames = frames_of_log(sealed + 21)
    write_history(DISK, str(tmp_path), HISTORY)

    def resumed() -> PartWriter:
        parts = PartWriter(
            DirectoryBackend(DISK, str(tmp_path), b"12345678"), LogDescription(HISTORY, HISTORY.base)
        )
        parts.resume()
        return parts

    resumed().accept(frames[: sealed + 10])
    (part,) = tmp_path.glob("*.part")
    part.with_suffix("").write_bytes(part.read_bytes()[:copied_bytes])
    parts = resumed()
    assert parts.last.index == sealed + 10
    assert part.exists()
    parts.accept(frames[parts.last.index :])
    assert archived_end(tmp_path) == len(frames)


def interleave(files: Any, target: Backend, random: Random, count: int) -> None:
    """Two receivers write the same log to one place, each as fast as it likes, and are killed now and then.
    Whatever one of them has written is there from then on."""
    frames, written = frames_of_log(count), 0
    receivers: list[PartWriter | None] = [None, None]
    for _ in range(3000):
        number = random.randrange(2)
        try:
            parts = receivers[number]
            if parts is None or random.random() < 0.1:
                parts = receivers[number] = PartWriter(target, LogDescription(HISTORY, HISTORY.base))
                parts.resume()
            begin = parts.last.index
            parts.accept(frames[begin : begin + random.randrange(1, 4)])
            written = max(written, parts.last.index)
        except Unavailable:
            receivers[number] = None
            continue
        found = check_log(Catalog(files, target.location), bodies=True)
        assert not found.problems
        assert [run.last_index for run in found.ranges] == [written]
        if min(one.last.index if one else 0 for one in receivers) == len(frames):
            return
    raise AssertionError("they hinder each other for ever")


@pytest.mark.parametrize("seed", range(5))
def test_two_receivers_at_once_do_no_harm(seed: int) -> None:
    """Bug: a leader that did not know yet that it was replaced began the other one's part again."""
    disk = SimDisk()
    disk.make_dirs("/archive")
    write_history(disk, "/archive", HISTORY)
    interleave(disk, DirectoryBackend(disk, "/archive", b"12345678"), Random(seed), 50)


def test_two_receivers_at_once_do_no_harm_in_a_store(
    bucket: remotes.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bug: the late upload of a replaced leader was shorter than the object that it replaced."""
    for name, value in bucket.environ.items():
        monkeypatch.setenv(name, value)
    places = Backends(DISK)
    target = places.backend(f"s3://{remotes.BUCKET}/{uuid.uuid4()}")
    history = history_format.encode(HISTORY)
    target.create(names.history_name(HISTORY.timeline), history)
    interleave(places, target, Random(1), 22)
