"""`Bench`, the harness for the tests of the write-ahead log, and helpers that build and corrupt logs.

The log stores *frames* (batches of entries) in *segment* files. A *seal* ends each but the open one. Frames
are first *staged* in memory, and then written and synced in a batch. Beside the log, a node keeps a *sync
mark*, which records how far the log is known to be durable, and a *manifest*, which names the index up to
which its table files hold the writes.

`Bench` also keeps a model of what was staged and what was acknowledged. Like a node, it lowers the sync mark
before a truncation. Only the test raises the mark.
"""

from collections.abc import Callable

import pytest

from neumann.env.files import read_file
from neumann.env.interfaces import Disk
from neumann.errors import Corrupt
from neumann.format import frame as frame_format
from neumann.format import node_files, special
from neumann.format.frame import Frame, Kind
from neumann.format.ids import LogPoint, Timeline
from neumann.format.node_files import SyncMark
from neumann.format.special import Marker
from neumann.storage.wal import Expected, Log, LogFiles, Loss, Recovery, Synced, TwoSlotFile, WriteBatch
from neumann.storage.wal.recover import refuse
from tests.sim.disk import SimDisk

CLUSTER = b"c" * 16
TIMELINE = Timeline(1, 0xABCDEF)
BASE = LogPoint(index=0, term=0, chain=4711)  # The chain (checksum) value is arbitrary.
SEGMENT_BYTES = 4096
ROOT = "/node"


def data_frame(after: LogPoint, term: int = 1, entries: int = 1, entry_bytes: int = 40) -> Frame:
    """Return a frame that follows `after`. Its timestamp equals its first index."""
    first = after.index + 1
    body = [bytes([first % 251 + 1]) * entry_bytes] * entries  # never zeros, which look unwritten
    return frame_format.encode(Kind.DATA, first, term, first, after.chain, body)


def marker_frame(after: LogPoint, term: int = 1, seal: bool = True) -> Frame:
    """Return a marker that follows `after`. With `seal`, it ends its segment."""
    kind, body = special.encode(Marker(seal=seal))
    return frame_format.encode(kind, after.index + 1, term, after.index + 1, after.chain, [body])


def run_of(after: LogPoint, kinds: str, term: int = 1) -> list[Frame]:
    """Return frames that follow `after`, one for each character of `kinds`.

    "." has one entry, a digit that many, "S" is a seal, and "m" a marker that does not seal.
    """
    frames = []
    for letter in kinds:
        if letter in "Sm":
            frame = marker_frame(after, term, seal=letter == "S")
        else:
            frame = data_frame(after, term, 1 if letter == "." else int(letter))
        frames.append(frame)
        after = frame.header.end
    return frames


def end_of(frames: list[Frame], base: LogPoint = BASE) -> LogPoint:
    """Return the end of the last frame, or `base` if there is none."""
    return frames[-1].header.end if frames else base


class Bench:
    """A node's log, sync mark and manifest on `disk`.

    Attributes:
        wal: The directory of the segments.
        aside: The directory in which recovery saves what it cuts off.
        manifest_point: The log position of the manifest. No manifest file is written.
        staged: The frames that the log should hold, written or not.
        acknowledged: Those of them that the log has reported as durable.
    """

    def __init__(self, disk: Disk, root: str = ROOT) -> None:
        self.disk = disk
        self.wal = f"{root}/raft/wal"
        self.aside = f"{root}/aside/now"
        self.manifest_point = BASE
        self.staged: list[Frame] = []
        self.acknowledged: list[Frame] = []
        self.mark_file: TwoSlotFile[SyncMark] = TwoSlotFile(
            disk, f"{root}/raft/sync-mark", node_files.encode_mark_slot, node_files.decode_mark
        )
        self.log: Log

    @property
    def files(self) -> LogFiles:
        """The log's files on the present `disk`, which a test may replace."""
        return LogFiles(self.disk, self.wal, CLUSTER, TIMELINE)

    def create(self) -> Bench:
        """Create an empty log and its sync mark, and return this bench."""
        self.log = Log.create(self.files, BASE, SEGMENT_BYTES)
        self.mark_file.create(self._mark(self.log.synced))
        return self

    def restart(self) -> None:
        """Shut down with an up-to-date sync mark, and open the log again."""
        self.mark()
        self.log.close()
        self.recover()

    def recover(self, lose: Callable[[Loss], None] = refuse, durable_index: int = 0) -> Recovery:
        """Open the log as a starting node does, and reset the model to its frames.

        `lose` is called if entries that were once durable must be discarded. By default it raises Corrupt.
        """
        mark = self.mark_file.repair()
        expected = Expected(mark, self.manifest_point, durable_index)
        self.log, recovery = Log.recover(self.files, expected, SEGMENT_BYTES, self.aside, lose)
        assert [header.end for header in recovery.headers] == [frame.header.end for frame in self.held()]

        self.staged = self.held()
        self.acknowledged = list(self.staged)
        return recovery

    def held(self) -> list[Frame]:
        """Read and return all frames that the log holds."""
        log = self.log
        return list(log.read_frames(log.base.index, log.last.index)) if log.last != log.base else []

    def give_up(self, durable_index: int = 0) -> tuple[Recovery, Loss]:
        """Recover, and accept the loss of corrupt entries. As in a node, the mark is lowered first."""
        reported: list[Loss] = []

        def lose(loss: Loss) -> None:
            reported.append(loss)
            self.mark(loss.end)

        recovery = self.recover(lose, durable_index)
        [loss] = reported
        return recovery, loss

    def append(self, kinds: str, term: int = 1, after: int | None = None) -> None:
        """Truncate after the index `after`, and write the frames `kinds` (see `run_of`), in one batch."""
        self.stage(kinds, term, after)
        self.write()

    def stage(self, kinds: str, term: int = 1, after: int | None = None) -> None:
        """Stage frames, without writing them."""
        if after is not None:
            self.staged = [frame for frame in self.staged if frame.header.last_index <= after]
        base = self.log.base
        frames = run_of(end_of(self.staged, base), kinds, term)
        self.staged = self.staged + frames
        self.log.stage(frames, after)

    def write(self, batch: WriteBatch | None = None) -> None:
        """Write and sync `batch`, by default all that is staged. Its frames then count as acknowledged."""
        batch = batch or self.log.take_batch()
        if batch is None:
            return

        # A batch that truncates the log needs the mark lowered first.
        if batch.lower_to is not None:
            index = batch.lower_to.point.index
            self.acknowledged = [f for f in self.acknowledged if f.header.last_index <= index]
            _, mark = self.mark_file.read()
            if mark.index > index:
                self.mark(batch.lower_to)

        # Only what the log reports as synced is acknowledged.
        synced = batch.run()
        assert synced == self.log.synced
        self.acknowledged = [f for f in self.staged if f.header.last_index <= synced.point.index]

        assert end_of(self.acknowledged, self.log.base) == synced.point

    def mark(self, position: Synced | None = None) -> None:
        """Write the sync mark: the durable end of the log, or `position`."""
        self.mark_file.write(self._mark(position or self.log.synced))

    def use_copy_of(self, disk: SimDisk) -> SimDisk:
        """Continue on a fresh copy of `disk`, so that a test can corrupt the same state in many ways."""
        self.disk = copy = disk.fork()
        self.mark_file = Bench(copy).mark_file
        return copy

    def drop(self, index: int) -> None:
        """Move the manifest to `index`, and delete the segments that it covers."""
        point = self.log.end_at(index)
        assert point is not None
        self.manifest_point = point
        drop = self.log.drop_before(index)
        if drop is not None:
            base = self.log.base.index
            self.staged = [frame for frame in self.staged if frame.header.last_index > base]
            self.acknowledged = [frame for frame in self.acknowledged if frame.header.last_index > base]
            drop.run()

    def _mark(self, position: Synced) -> SyncMark:
        manifest = self.manifest_point
        return SyncMark(
            position.segment_first, position.offset, *position.point, manifest.index, manifest.term
        )


def three_segments() -> Bench:
    """Return a bench with a closed log on a simulated disk. Its sync mark is at index 9.

    The frames of its three segments are 1, 2, seal 3 | 4..6, 7, seal 8 | 9, 10, 11..13.
    """
    bench = Bench(SimDisk()).create()
    bench.append("..S3.S.")
    bench.mark()
    bench.append(".3")
    bench.log.close()
    return bench


def paths(bench: Bench) -> list[str]:
    """Return the paths of the log's segments, oldest first."""
    return [segment.path for segment in bench.log.segments()]


def overwrite(disk: Disk, path: str, data: bytes, offset: int = 0, size: int | None = None) -> None:
    """Write into a file, bypassing the log. With `size`, first cut the file, or extend it with zeros."""
    file = disk.open(path, write=True)
    if size is not None:
        file.truncate(size)
    file.pwrite(data, offset)
    file.close()


def _read_directory(disk: Disk, directory: str) -> dict[str, bytes]:
    return {name: read_file(disk, f"{directory}/{name}") for name in disk.list(directory)}


def refused(bench: Bench, match: str) -> str:
    """Check that recovery raises Corrupt, and changes no file. Returns the message."""
    before = _read_directory(bench.disk, bench.wal)
    with pytest.raises(Corrupt, match=match) as failure:
        bench.recover()

    assert _read_directory(bench.disk, bench.wal) == before
    assert not bench.disk.exists(bench.aside)
    return str(failure.value)
