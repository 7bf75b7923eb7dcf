"""wal-receive streams committed entries into the archive immediately, and resumes after a kill.

It appends the frames of the open segment to a part (`*.part`). When the segment is sealed, it is "closed":
the complete `*.wal` file replaces its parts. The first tests use a real node and a `Receiving`, whose
`through` is the last index reported as received. The later ones feed frames directly to a `PartWriter`.
"""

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
from neumann.backup.archive.receive_source import SourceNode
from neumann.backup.archive.sources import source
from neumann.backup.restorable.survey import survey
from neumann.env.files import write_new
from neumann.env.io_thread import RealIoThread
from neumann.env.net import RealNet
from neumann.errors import ArchiveGap, NotFound, Unavailable, WrongHistory
from neumann.format import command, frame, names, special
from neumann.format import history as history_format
from neumann.format.frame import Frame, Kind, decode_run
from neumann.format.segment import SEGMENT_HEADER_BYTES
from neumann.format.special import Marker
from neumann.node.node import Node
from tests.backup.archive.archiving import HISTORY
from tests.backup.archive.receiving import DISK, Receiving
from tests.sim.disk import SimDisk
from tests.support import remotes
from tests.support.nodes import config_of, one_node, put, start, write_rows
from tests.support.polling import until
from tests.support.pushing import contents, write_history

FRAMES_PER_SEGMENT = 20  # in `frames_of_log`


@contextlib.asynccontextmanager
async def node_and_receiver(root: Path) -> AsyncIterator[tuple[Node, Receiving]]:
    """Run a single node that leads. Yields it, and a receiver for it that is not running yet."""
    config = config_of(root)
    archive = root / "archive"
    archive.mkdir(exist_ok=True)
    running = await start(config)
    try:
        await until(lambda: running.node.replica is not None and running.node.replica.leads, "it leads")
        yield running.node, Receiving(config.node.listen, archive)
    finally:
        await running.stop()


def commit_index(node: Node) -> int:
    assert node.replica is not None
    return node.replica.raft.commit_index


def seal(node: Node) -> None:
    assert node.replica is not None
    node.replica.duties.propose_marker(seal=True)


def archived_end(archive: Path) -> int:
    """Return the last index that a restore from this archive would have. Asserts that its log is intact."""
    surveyed = survey(DISK, source(DISK, wal_dir=str(archive)), bodies=True)
    assert not surveyed.check.problems
    assert len(surveyed.check.ranges) == 1
    assert surveyed.check.ranges[0].first_index == 1

    (window,) = next(iter(surveyed.recoverable.values()))
    assert window.last_index == surveyed.check.ranges[0].last_index
    return window.last_index


async def test_frames_are_there_as_they_commit_and_segments_as_they_are_sealed(tmp_path: Path) -> None:
    async with node_and_receiver(tmp_path) as (node, receiving), receiving.running():
        for number in range(3):
            await write_rows(node, range(50), number)
            await until(lambda: receiving.through == commit_index(node), "what is committed is received")
            assert archived_end(receiving.archive) == commit_index(node)
            seal(node)
        await write_rows(node, range(10))
        await until(lambda: receiving.through == commit_index(node), "all is received")

        # The archive has the sealed segments, a prefix of the open one, and the history file.
        assert node.replica is not None
        segments = {s.name: Path(s.path) for s in node.replica.wal.segments() if s.sealed}
        archived = {path.name: path.read_bytes() for path in receiving.archive.iterdir()}
        archived_segments = {name: data for name, data in archived.items() if names.parse_segment(name)}
        assert archived_segments == {name: path.read_bytes() for name, path in segments.items()}
        (part,) = [name for name in archived if names.parse_part(name)]
        open_segment = Path(node.replica.wal.segments()[-1].path).read_bytes()
        assert open_segment.startswith(archived[part])
        assert len(archived) == len(segments) + 2


class SlowToClose(DirectoryBackend):
    """Creates no file before `may_close` is set."""

    may_close = threading.Event()

    def create(self, name: str, data: bytes) -> None:
        self.may_close.wait()
        super().create(name, data)


async def test_the_next_segment_is_received_while_one_is_closed(tmp_path: Path) -> None:
    """Bug: nothing was received while a sealed segment was uploaded, so a large one cost seconds."""
    async with node_and_receiver(tmp_path) as (node, receiving):
        async with receiving.running():
            await until(lambda: receiving.through > 0, "the archive has begun")

        # Start a receiver that blocks whenever it closes a segment.
        io_thread, net = RealIoThread("close"), RealNet()
        slow = SlowToClose(DISK, str(receiving.archive), b"87654321")
        closer = Closer(slow, io_thread)
        target = receiving.target()
        task = asyncio.create_task(
            receive(SourceNode(net.call, [receiving.address]), target, receiving.report, closer=closer)
        )

        # While a segment waits to be closed, new writes reach the archive.
        seal(node)
        await until(lambda: len(closer.waiting) == 1, "a segment is being closed")
        await write_rows(node, range(50))
        await until(lambda: receiving.through == commit_index(node), "what is committed is received")
        assert not [*receiving.archive.glob("*.wal")]
        assert archived_end(receiving.archive) == commit_index(node)

        # Let the close finish.
        slow.may_close.set()
        await until(lambda: [*receiving.archive.glob("*.wal")] and not closer.waiting, "it is closed")
        assert archived_end(receiving.archive) == commit_index(node)

        task.cancel()
        await asyncio.wait([task])
        await net.close()
        io_thread.close()


async def test_a_receiver_continues_where_it_was(tmp_path: Path) -> None:
    """It resumes after a part that is intact, torn, or without frames or a header, and after a seal."""
    async with node_and_receiver(tmp_path) as (node, receiving):
        # The part is truncated to this size; a negative one counts from its end.
        for cut in (None, 0, 1, 40, SEGMENT_HEADER_BYTES, 100, -1, -40):
            async with receiving.running():
                await write_rows(node, range(20), str(cut))
                await until(lambda: receiving.through == commit_index(node), "received")
            (part,) = receiving.archive.glob("*.part")
            if cut is not None:
                part.write_bytes(part.read_bytes()[:cut])
            if cut in (SEGMENT_HEADER_BYTES, -1):
                seal(node)
            await write_rows(node, range(20))

        async with receiving.running():
            await until(lambda: receiving.through == commit_index(node), "received")
        assert archived_end(receiving.archive) == commit_index(node)


async def test_a_part_that_was_sealed_by_a_killed_receiver_gets_its_name(tmp_path: Path) -> None:
    async with node_and_receiver(tmp_path) as (node, receiving):
        await write_rows(node, range(20))
        seal(node)
        async with receiving.running():
            # The seal is only proposed so far; every committed entry may be received before it.
            await until(lambda: any(receiving.archive.glob("*.wal")), "the sealed segment is received")
            await until(lambda: receiving.through == commit_index(node), "received")

        # Turn the last segment back into a part, as if the receiver had been killed before closing it.
        segments = sorted(receiving.archive.glob("*.wal"))
        part = Path(f"{segments[-1]}{names.PART}")
        for other in receiving.archive.glob("*.part"):
            other.unlink()
        part.write_bytes(segments[-1].read_bytes())
        segments[-1].unlink()

        async with receiving.running():
            await until(lambda: receiving.through == commit_index(node), "received")

        assert segments == sorted(receiving.archive.glob("*.wal"))
        assert not part.exists()


async def test_consul_6669_only_committed_frames_of_the_own_log_are_read(tmp_path: Path) -> None:
    """In Consul, a second cluster joined the first by mistake. Here a request says whose log it wants."""
    async with one_node(config_of(tmp_path)) as node:
        await write_rows(node, range(10))
        assert node.replica is not None
        cluster_id = node.replica.identity.cluster_id
        timeline = str(node.replica.identity.timeline)
        commit = commit_index(node)
        base = node.replica.wal.base

        async def read_log(cluster_id: bytes, after: int, chain: int, wait_s: float = 0.0) -> Any:
            """Request up to 4 KiB after the entry with this index and chain checksum."""
            return await node.call("log.read", [cluster_id, timeline, after, chain, 4096, wait_s])

        reached, _, data = await read_log(cluster_id, base.index, base.chain)
        frames = decode_run(data)
        assert reached >= commit
        assert frames[-1].header.last_index <= reached

        # Requests for another cluster, beyond the log, or with a wrong checksum get no entries.
        other_cluster_id = b"x" * 16
        with pytest.raises(WrongHistory, match="was requested"):
            await read_log(other_cluster_id, base.index, base.chain)
        with pytest.raises(WrongHistory, match="this node is of cluster"):
            await node.call("segment.find", [other_cluster_id, timeline, 1])
        assert await node.call("segment.find", [cluster_id, timeline, commit + 1000]) == []
        with pytest.raises(WrongHistory, match="does not continue"):
            await read_log(cluster_id, base.index, chain=7)

        # At the end of the log, a request waits for its time limit, and returns nothing.
        end = frames[-1].header.end
        began = asyncio.get_running_loop().time()
        _, _, data = await read_log(cluster_id, end.index, end.chain, wait_s=0.2)
        assert data == b""
        assert asyncio.get_running_loop().time() - began >= 0.2


@pytest.mark.integration
async def test_a_log_that_was_dropped_before_it_was_received_is_a_gap(tmp_path: Path) -> None:
    async with node_and_receiver(tmp_path) as (node, receiving):
        await write_rows(node, range(10))
        async with receiving.running():
            await until(lambda: receiving.through == commit_index(node), "received")

        # While the receiver is stopped, the node writes more, and drops the log before its snapshot.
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
    location = f"backup:{tmp_path}/there" if kind == "host" else store
    backends, net = Backends(DISK), RealNet()

    try:
        async with node_and_receiver(tmp_path) as (node, receiving):
            for _ in range(2):
                await write_rows(node, range(20))
                target = backends.backend(location)
                await receive(SourceNode(net.call, [receiving.address]), target, receiving.report, once=True)
                assert receiving.through >= commit_index(node) - 1
                seal(node)
            await receive(SourceNode(net.call, [receiving.address]), target, receiving.report, once=True)

            surveyed = survey(backends, source(backends, wal_dir=location), bodies=True)
            assert not surveyed.check.problems
            assert surveyed.check.ranges[0].last_index == receiving.through
            assert any(names.parse_segment(name) for name in target.list())
    finally:
        backends.close()
        await net.close()


@pytest.mark.release("procedures")
async def test_sigkill_at_random_moments_under_load(tmp_path: Path) -> None:
    """A receiver process is killed four times under load. Another then completes an intact archive."""
    async with node_and_receiver(tmp_path) as (node, receiving):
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
            await until(lambda: receiving.through == commit_index(node), "received")
        assert archived_end(receiving.archive) == commit_index(node)
    assert check_log(Catalog(DISK, str(receiving.archive)), bodies=True).problems == []


def resumed_writer(target: Backend) -> PartWriter:
    """Return the writer of a receiver that has just started. Its `last` is the end of the archived log."""
    writer = PartWriter(target, LogDescription(HISTORY, HISTORY.base))
    writer.resume()
    return writer


def directory(disk: Any, path: str | Path = "/archive") -> DirectoryBackend:
    return DirectoryBackend(disk, str(path), b"12345678")


def disk_with_history() -> SimDisk:
    """Return a simulated disk whose /archive has only the history file."""
    disk = SimDisk()
    disk.make_dirs("/archive")
    write_history(disk, "/archive", HISTORY)
    return disk


def frames_of_log(count: int) -> list[Frame]:
    """Return frames with one entry each: a put of 600 bytes, or a seal at the end of each segment."""
    frames = list[Frame]()
    end = HISTORY.base
    for number in range(1, count + 1):
        row = command.encode_put("t", f"k{number}", command.pack_value("x" * 600))
        kind, body = (Kind.DATA, row) if number % FRAMES_PER_SEGMENT else special.encode(Marker(seal=True))
        frames.append(frame.encode(kind, end.index + 1, 1, number, end.chain, [body]))
        end = frames[-1].header.end
    return frames


def test_parts_of_other_timelines_are_left_alone(tmp_path: Path) -> None:
    other = names.segment_name(HISTORY.timeline._replace(counter=9), 1) + names.PART
    (tmp_path / other).write_bytes(b"x")

    writer = resumed_writer(directory(DISK, tmp_path))

    assert (tmp_path / other).read_bytes() == b"x"
    assert writer.last == HISTORY.base


def test_data_after_a_failed_fsync_is_written_again() -> None:
    """Bug: a receiver continued after an append whose fsync had failed.

    It called data durable that never reached the disk, because the next fsync took the pages for clean.
    """
    disk = SimDisk()
    disk.make_dirs("/archive")
    frames = frames_of_log(3)

    # The fsync of the second frame fails.
    writer = resumed_writer(directory(disk))
    writer.accept(frames[:1])
    disk.fail_sync(names.PART)
    with pytest.raises(OSError, match="Input/output"):
        writer.accept(frames[1:2])

    # The receiver restarts and writes the rest. Then the power fails.
    writer = resumed_writer(directory(disk))
    writer.accept([later for later in frames if later.header.first_index > writer.last.index])
    disk = disk.crash(Random(0))

    assert resumed_writer(directory(disk)).last == frames[-1].header.end


def resumed_writer_without_append(disk: SimDisk) -> PartWriter:
    """Return a writer to a directory that cannot append to a file, like an object store."""
    target = directory(disk)
    target.capabilities = target.capabilities._replace(append=False)
    return resumed_writer(target)


def parts_on(disk: SimDisk) -> dict[str, bytes]:
    return {name: data for name, data in contents(disk, "/archive").items() if names.parse_part(name)}


def test_a_store_gets_bounded_parts() -> None:
    """Bug: an object cannot grow, so each append sent the whole part again: 100 times the log.

    Several small parts must read as one log, whenever the receiver is killed, and after one has lost its end.
    """
    frames = frames_of_log(2 * FRAMES_PER_SEGMENT)
    part_bytes_max = 6 * 700  # about six frames

    # Write two segments frame by frame, and restart after every fourth frame.
    disk = disk_with_history()
    writer = resumed_writer_without_append(disk)
    leftovers: dict[str, bytes] = {}
    for index, next_frame in enumerate(frames, 1):
        writer.accept([next_frame])
        check = check_log(Catalog(disk, "/archive"), bodies=True)
        assert not check.problems
        assert [run.last_index for run in check.ranges] == [index]
        assert all(len(data) < part_bytes_max for data in parts_on(disk).values())

        if index % 4 == 0:
            writer = resumed_writer_without_append(disk)
            assert writer.last.index == index

        # After a seal, bring parts back, as if the receiver was killed when it had removed only two.
        if index % FRAMES_PER_SEGMENT == 0:
            for name, data in leftovers.items():
                write_new(disk, f"/archive/{name}", data)
            assert not check_log(Catalog(disk, "/archive"), bodies=True).problems
            writer = resumed_writer_without_append(disk)
            assert not parts_on(disk)
            assert writer.last.index == index
        leftovers = dict(list(parts_on(disk).items())[2:])

    # In a new archive with nine frames, the second part loses its last byte.
    disk = disk_with_history()
    resumed_writer_without_append(disk).accept(frames[:1])
    writer = resumed_writer_without_append(disk)
    for next_frame in frames[1:9]:
        writer.accept([next_frame])
    second = sorted(parts_on(disk))[1]
    truncated = parts_on(disk)[second][:-1]
    disk.unlink(f"/archive/{second}")
    write_new(disk, f"/archive/{second}", truncated)

    # The receiver goes back, and completes the log from there.
    writer = resumed_writer_without_append(disk)
    assert writer.last.index < 9
    assert len(parts_on(disk)) == 1
    writer.accept(frames[writer.last.index :])
    assert not check_log(Catalog(disk, "/archive"), bodies=True).problems
    assert not parts_on(disk)


@pytest.mark.parametrize("sealed", [0, FRAMES_PER_SEGMENT])
@pytest.mark.parametrize("copied_bytes", [0, 30, SEGMENT_HEADER_BYTES, 3000])
def test_a_half_copied_segment_is_not_the_end_of_the_archive(
    tmp_path: Path, sealed: int, copied_bytes: int
) -> None:
    """Bug: beside `cp %p DIR/%f`, a receiver resumed inside the copy. It deleted its own longer part, and
    stored the rest as an overlapping segment."""
    frames = frames_of_log(sealed + FRAMES_PER_SEGMENT + 1)
    write_history(DISK, str(tmp_path), HISTORY)

    # The receiver has ten frames of a segment in a part, and cp has copied the start of that segment.
    resumed_writer(directory(DISK, tmp_path)).accept(frames[: sealed + 10])
    (part,) = tmp_path.glob("*.part")
    part.with_suffix("").write_bytes(part.read_bytes()[:copied_bytes])

    writer = resumed_writer(directory(DISK, tmp_path))
    assert writer.last.index == sealed + 10
    assert part.exists()
    writer.accept(frames[writer.last.index :])
    assert archived_end(tmp_path) == len(frames)


def run_two_receivers(files: Any, target: Backend, random: Random, count: int) -> None:
    """Let two receivers write the same `count` frames to one archive, in random turns and with restarts.

    Asserts that whatever either has written stays in the archive.
    """
    frames = frames_of_log(count)
    written = 0
    receivers: list[PartWriter | None] = [None, None]
    for _ in range(3000):
        number = random.randrange(2)
        try:
            writer = receivers[number]
            if writer is None or random.random() < 0.1:
                writer = receivers[number] = PartWriter(target, LogDescription(HISTORY, HISTORY.base))
                writer.resume()
            begin = writer.last.index
            writer.accept(frames[begin : begin + random.randrange(1, 4)])
            written = max(written, writer.last.index)
        except Unavailable:
            receivers[number] = None
            continue

        check = check_log(Catalog(files, target.location), bodies=True)
        assert not check.problems
        assert [run.last_index for run in check.ranges] == [written]
        if min(receiver.last.index if receiver else 0 for receiver in receivers) == len(frames):
            return
    raise AssertionError("they hinder each other for ever")


@pytest.mark.parametrize("seed", range(5))
def test_two_receivers_at_once_do_no_harm(seed: int) -> None:
    """Bug: a leader that did not yet know that it was replaced started its successor's part afresh."""
    disk = disk_with_history()
    run_two_receivers(disk, directory(disk), Random(seed), count=50)


def test_two_receivers_at_once_do_no_harm_in_a_store(
    bucket: remotes.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bug: the late upload of a replaced leader was shorter than the object that it replaced."""
    for name, value in bucket.environ.items():
        monkeypatch.setenv(name, value)
    backends = Backends(DISK)
    target = backends.backend(f"s3://{remotes.BUCKET}/{uuid.uuid4()}")
    history = history_format.encode(HISTORY)
    target.create(names.history_name(HISTORY.timeline), history)

    run_two_receivers(backends, target, Random(1), count=22)
