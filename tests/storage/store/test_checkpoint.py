"""A node's snapshots depend only on the log, whatever its pace, restarts and crashes.

This is rule R5 in docs/internals/architecture.md. At each snapshot marker in the log, the `Checkpointer`
flushes the memtable to a table file, installs the merge that the marker names, and writes a manifest.

`run_leader` generates a random log, and records the digest of each snapshot. A simulated follower then
applies that log at another pace, is killed, or loses power. Its snapshots must have the same digests, and its
rows must equal those of a dictionary. The tests at the end inject single faults into a log with one marker.
"""

import asyncio
import random
from collections.abc import Coroutine
from typing import Any, NamedTuple

import pytest

from neumann.env.files import read_file
from neumann.errors import Corrupt, StorageFailed
from neumann.format import manifest as manifest_format
from neumann.format import names
from neumann.format import special as special_format
from neumann.format.command import decode_body, encode_put
from neumann.format.frame import Frame, Kind
from neumann.format.ids import Configuration, Member
from neumann.format.manifest import Manifest
from neumann.format.special import Archived, Marker, Noop, Pause, Resume
from neumann.format.table import FOOTER_BYTES, Version
from neumann.storage.machine.apply import apply_data
from neumann.storage.machine.state import MachineState, apply_special
from neumann.storage.store.checkpoint import Checkpointer
from neumann.storage.store.manifests import load_newest
from neumann.storage.store.store import LsmTree
from tests.sim.disk import SimCrash, SimDisk
from tests.sim.interfaces import Pace, SimIoThread, SimJobs
from tests.sim.loop import Process, ProcessDied, SimLoop
from tests.storage.store.log import Log, some_command
from tests.support.rows import HISTORY, Rows, live, manifest_of
from tests.support.tiers import in_integration

STORE, LOG = "/data/store", "/data/log"
KEYS = 60
FAST = Pace()
SLOW = Pace(slowness=60)
MARKER_INDEX = 2  # in `log_with_one_marker`


def apply_frame(state: MachineState, store: LsmTree, frame: Frame) -> None:
    """Apply a committed frame, as a node does."""
    header = frame.header
    if header.kind is Kind.DATA:
        result = apply_data(state, header, decode_body(frame.body), store.active.rows, store.get)
        store.active.note(frame, result.skipped)
    else:
        apply_special(state, header, special_format.decode(frame))


class FailingJobs:
    """A job runner that raises the given failures, one for each job, and then works normally."""

    def __init__(self, jobs: SimJobs, *failures: Exception) -> None:
        self._jobs = jobs
        self._failures = list(failures)

    async def run(self, function: str, params: Any) -> dict[str, Any]:
        if self._failures:
            raise self._failures.pop(0)
        return await self._jobs.run(function, params)

    async def close(self) -> None:
        """There is nothing to close."""


class Node:
    """A store with its checkpointer, in one simulated process. It starts from the newest manifest.

    Attributes:
        digests: The digest of each snapshot that it has completed, by index.
        failures: The errors that the checkpointer has reported as fatal.
        wait_s: How long each flush lets other nodes go first.
    """

    def __init__(
        self,
        process: Process,
        disk: SimDisk,
        pace: Pace,
        rng: random.Random,
        *failures: Exception,
        io_thread_pace: Pace | None = None,
    ) -> None:
        manifest = load_newest(disk, STORE) or manifest_of()
        self.rng = rng
        self.state = MachineState.from_manifest(manifest)
        self.store = LsmTree.open(disk, STORE, manifest, 1 << 16)
        self.digests: dict[int, bytes] = {}
        self.failures: list[Exception] = []
        self.wait_s = 0.0
        jobs = FailingJobs(SimJobs(process.loop, disk, pace, rng), *failures)
        io_thread = SimIoThread(process, io_thread_pace or pace, rng)
        self.checkpointer = Checkpointer(disk, jobs, io_thread, self.store, self)

    # The next five methods implement checkpoint.Owner.

    def snapshot_made(self, manifest: Manifest, digest: bytes, marker: Marker) -> None:
        assert marker.snapshot
        assert manifest == self.store.manifest
        self.digests[manifest.point.index] = digest

    def pinned(self) -> list[bytes]:
        return []

    async def repair_file(self, error: Corrupt) -> bool:
        """Succeed for any error that names a file, as if a peer had every file."""
        return "path" in error.detail

    def merged(self, seconds: float, written_bytes: int) -> None:
        assert seconds >= 0
        assert written_bytes >= 0

    def failed(self, error: Exception) -> None:
        self.failures.append(error)

    def apply(self, log: Log, frame: Frame) -> None:
        """Apply a frame. At a snapshot marker, freeze the memtable and submit it to the checkpointer."""
        apply_frame(self.state, self.store, frame)
        marker = special_format.decode(frame) if frame.header.kind is Kind.MARKER else None
        if isinstance(marker, Marker) and marker.snapshot:
            frozen = self.store.freeze(self.state.applied, self.state.time_ns)
            pieces = log.pieces(LOG, frozen.first.index, frozen.point.index, self.rng)
            self.checkpointer.submit(marker, frozen, self.state.copy(), pieces, self.wait_s)

    async def follow(self, log: Log) -> None:
        """Apply the rest of the log, at random times."""
        await self.checkpointer.start()
        for frame in log.frames:
            if frame.header.last_index > self.state.applied.index:
                self.apply(log, frame)
                if self.rng.random() < 0.3:
                    await asyncio.sleep(self.rng.choice([0, 0.01, 0.2]))
        await self.checkpointer.drain()


class Reference(NamedTuple):
    """A leader's log, the snapshot digests and rows that it leads to, and how many merges it installs."""

    log: Log
    digests: dict[int, bytes]
    rows: Rows
    installed: int


def run[T](loop: SimLoop, process: Process, work: Coroutine[Any, Any, T]) -> T:
    return loop.run(process.call(work))


def some_frames(log: Log, rng: random.Random) -> list[Frame]:
    """Append random frames to the log and return them: commands, and sometimes special entries."""
    frames = []
    for _ in range(rng.randrange(6)):
        frames.append(log.add(Kind.DATA, [some_command(rng, KEYS) for _ in range(rng.randrange(1, 8))]))
    member = Member("n1", b"s" * 16, f"host:{rng.randrange(9)}", "voter")
    if rng.random() < 0.3:
        chosen = rng.choice(
            [
                Noop(),
                Pause("op", 1, ""),
                Resume("asked"),
                Archived(rng.randrange(99)),
                Configuration((member,)),
            ]
        )
        frames += [log.add_special(chosen), log.add_special(Resume("expired"))]
    return frames


async def lead(node: Node, disk: SimDisk, markers: int) -> Reference:
    """Generate and apply a log with this many snapshot markers. Only finished merges are installed."""
    rng = node.rng
    log = Log(HISTORY.base)
    installed = 0
    rows: Rows = {}
    await node.checkpointer.start()

    def lookup(row: str) -> Version | None:
        return rows.get(row)

    model_state = node.state.copy()
    for _ in range(markers):
        frames = some_frames(log, rng)

        # The marker names the finished merge (0 if there is none), no merge, or one that does not exist.
        finished = node.checkpointer.finished_compaction
        named = rng.choice([finished, finished, 0, 12345])
        if finished and named == finished:
            installed += 1
        frames.append(log.add_special(Marker(snapshot=True, compaction=named)))
        if disk.exists(LOG):
            disk.unlink(LOG)
        log.store(disk, LOG)

        # Apply the new frames to the node and to the model.
        for frame in frames:
            node.apply(log, frame)
            if frame.header.kind is Kind.DATA:
                apply_data(model_state, frame.header, decode_body(frame.body), rows, lookup)
            else:
                apply_special(model_state, frame.header, special_format.decode(frame))
        await node.checkpointer.drain()
        await asyncio.sleep(rng.choice([0, 0.1, 4]))

    assert node.failures == []
    return Reference(log, node.digests, rows, installed)


def new_disk(log: Log | None = None) -> SimDisk:
    """Return a simulated disk with an empty store, and with this log if one is given."""
    disk = SimDisk()
    disk.make_dirs(STORE)
    if log is not None:
        log.store(disk, LOG)
        disk.sync_dir("/data")
    return disk


def run_leader(seed: int, markers: int = 60) -> Reference:
    with SimLoop() as loop:
        process, disk = loop.process("leader"), new_disk()
        node = Node(process, disk, FAST, random.Random(seed))
        reference = run(loop, process, lead(node, disk, markers))
        assert_final_state(node, reference)
        return reference


def assert_final_state(node: Node, reference: Reference) -> None:
    """Assert that the node's snapshots match the leader's, none is pending, and its rows are right."""
    assert node.failures == []
    assert node.digests.items() <= reference.digests.items()
    assert node.store.backlog == 0
    assert node.store.view().scan() == live(reference.rows)


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(4))
def test_the_layout_does_not_depend_on_the_pace(seed: int) -> None:
    reference = run_leader(seed)
    assert len(reference.digests) == 60
    assert reference.installed >= 3

    for pace in (FAST, SLOW):
        with SimLoop() as loop:
            process = loop.process("follower")
            node = Node(process, new_disk(reference.log), pace, random.Random(seed + 100))
            run(loop, process, node.follow(reference.log))
            assert_final_state(node, reference)
            assert node.digests == reference.digests


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(4))
def test_the_layout_does_not_depend_on_restarts(seed: int) -> None:
    """The process is killed repeatedly at random times. The disk keeps what was written."""
    reference = run_leader(seed)
    rng = random.Random(seed)
    disk = new_disk(reference.log)
    digests: dict[int, bytes] = {}
    restarts = 0

    with SimLoop() as loop:
        while max(digests, default=0) < max(reference.digests):
            process = loop.process("follower")
            node = Node(process, disk, rng.choice([FAST, SLOW]), rng)
            process.spawn(node.follow(reference.log))
            loop.run(asyncio.sleep(rng.uniform(0.1, 2.5)))
            process.kill()
            disk = disk.kill()

            assert_snapshots_match(node, reference)
            digests |= node.digests
            restarts += 1

    assert restarts > 3


def assert_snapshots_match(node: Node, reference: Reference) -> None:
    assert node.failures == []
    assert node.digests.items() <= reference.digests.items()


@pytest.mark.parametrize("seed", [*range(2), *in_integration(range(2, 6))])
def test_the_layout_does_not_depend_on_a_loss_of_power_at_any_change_of_the_disk(seed: int) -> None:
    """Bug 5: the applied index was saved apart from the data, so after a crash replicas held different rows.

    Each restart gets a few disk operations further. Every snapshot that was reported survives the crash.
    """
    reference = run_leader(seed, markers=30)
    rng = random.Random(seed)
    disk = new_disk(reference.log)
    digests: dict[int, bytes] = {}
    crashes = 0

    while True:
        disk.crash_at = disk.operations + rng.randrange(60)
        announced, is_finished = follow_once(disk, reference, rng)
        digests |= announced
        assert digests.items() <= reference.digests.items()
        if is_finished:
            break
        crashes += 1
        disk = disk.crash(rng)
        assert max(digests, default=0) <= (load_newest(disk, STORE) or manifest_of()).point.index

    assert crashes > 5

    # The crashes leave no garbage: only two manifests and their table files.
    manifest_names = [name for name in disk.list(STORE) if name.endswith(".manifest")]
    assert len(manifest_names) == 2
    manifests = [manifest_format.decode(read_file(disk, f"{STORE}/{name}"), "") for name in manifest_names]
    needed = {names.table_name(ref.digest) for manifest in manifests for ref in manifest.tables}
    other_files = set(disk.list(STORE)) - set(manifest_names)
    assert needed <= other_files
    assert len(other_files - needed) <= 1, "only the output of a merge may wait for its marker"


@pytest.mark.costly("data loss")
@pytest.mark.integration
def test_one_loss_of_power_at_each_change_of_the_disk() -> None:
    """Bug 6: a crash while the store was rewritten left data and an applied index that did not match.

    This tries every point of a run that flushes, merges, installs and unlinks. The next start finishes the
    log.
    """
    reference = run_leader(seed=2, markers=12)
    assert reference.installed

    changes = 0
    for changes in range(1000):
        rng = random.Random(changes)
        disk = new_disk(reference.log)
        disk.crash_at = disk.operations + changes
        digests, is_finished = follow_once(disk, reference, rng)
        if is_finished:
            break

        disk = disk.crash(rng)
        assert max(digests, default=0) <= (load_newest(disk, STORE) or manifest_of()).point.index
        finished, is_finished = follow_once(disk, reference, rng)
        assert is_finished
        assert (digests | finished).items() <= reference.digests.items()

    assert changes > 80


def follow_once(disk: SimDisk, reference: Reference, rng: random.Random) -> tuple[dict[int, bytes], bool]:
    """Start a follower, and let it apply the log until the end or a crash.

    Returns its snapshot digests, and whether it reached the end. If so, its rows have been checked.
    """
    with SimLoop() as loop:
        process = loop.process("follower")
        node = Node(process, disk, FAST, rng)
        try:
            run(loop, process, node.follow(reference.log))
            disk.check_alive()
        except SimCrash, ProcessDied:
            return node.digests, False
        assert_final_state(node, reference)
        return node.digests, True


def log_with_one_marker() -> Log:
    log = Log(HISTORY.base)
    log.add(Kind.DATA, [encode_put("t", "a", b"\x01")])
    log.add_special(Marker(snapshot=True))
    return log


def corrupt_file(name: str) -> Corrupt:
    return Corrupt(f"{name} is damaged", detail={"path": name})


@pytest.mark.parametrize(
    ("failures", "succeeds"),
    [
        pytest.param([StorageFailed("died")] * 2, True, id="helper dies twice"),
        pytest.param([StorageFailed("died")] * 3, False, id="helper dies three times"),
        pytest.param([Corrupt("damaged")], False, id="corruption names no file"),
        pytest.param(
            [corrupt_file("a"), corrupt_file("b"), corrupt_file("c"), corrupt_file("d")],
            True,
            id="four files are repaired",
        ),
        pytest.param(
            [StorageFailed("died"), corrupt_file("a"), StorageFailed("died"), corrupt_file("a")],
            True,
            id="two deaths and two repairs",
        ),
        pytest.param(
            [corrupt_file("a"), corrupt_file("b"), corrupt_file("a"), corrupt_file("a")],
            False,
            id="one file is corrupt three times",
        ),
    ],
)
def test_a_job_runs_again_if_its_helper_died_or_corruption_was_repaired(
    failures: list[Exception], succeeds: bool
) -> None:
    """Bug: the third corrupt input stopped the node, although a peer had each of the files."""
    log = log_with_one_marker()
    with SimLoop() as loop:
        process, disk = loop.process("node"), new_disk(log)
        node = Node(process, disk, FAST, random.Random(1), *failures)

        run(loop, process, node.follow(log))

        assert list(node.digests) == ([MARKER_INDEX] if succeeds else [])
        assert node.failures == ([] if succeeds else failures[-1:])


def test_a_node_lets_others_flush_first_until_the_next_snapshot_is_due() -> None:
    log = log_with_one_marker()
    first_part = len(log.frames)
    log.add_special(Marker(snapshot=True))
    with SimLoop() as loop:
        process, disk = loop.process("node"), new_disk(log)
        node = Node(process, disk, FAST, random.Random(1))
        node.wait_s = 100.0

        async def work() -> None:
            await node.checkpointer.start()
            # The first snapshot waits, up to 100 s.
            for frame in log.frames[:first_part]:
                node.apply(log, frame)
            await asyncio.sleep(90)
            assert node.digests == {}

            # The second marker ends that wait, and then waits itself.
            for frame in log.frames[first_part:]:
                node.apply(log, frame)
            await asyncio.sleep(5)
            assert list(node.digests) == [MARKER_INDEX]
            await asyncio.sleep(100)
            assert list(node.digests) == [MARKER_INDEX, MARKER_INDEX + 1]

        run(loop, process, work())


def test_a_new_table_that_rots_before_it_is_opened_is_repaired() -> None:
    """Bug: the node stopped for a new table file with a flipped bit, although a peer had that file."""
    log = log_with_one_marker()
    with SimLoop() as loop:
        process, disk = loop.process("node"), new_disk(log)
        node = Node(process, disk, FAST, random.Random(1), io_thread_pace=SLOW)
        corrupted: list[str] = []

        def flip(path: str) -> None:
            disk.flip(path, disk.stat(path).size_bytes - FOOTER_BYTES - 1, 0)

        async def corrupt_first_table() -> None:
            while not (tables := [name for name in disk.list(STORE) if names.parse_table(name)]):
                await asyncio.sleep(0.001)
            corrupted.append(f"{STORE}/{tables[0]}")
            flip(corrupted[0])

        async def repair_file(error: Corrupt) -> bool:
            assert error.detail["path"] == corrupted[0]
            flip(corrupted[0])
            return True

        node.repair_file = repair_file

        process.spawn(corrupt_first_table())
        run(loop, process, node.follow(log))

        assert corrupted
        assert node.failures == []
        assert list(node.digests) == [MARKER_INDEX]


def test_a_full_disk_is_waited_for() -> None:
    log = log_with_one_marker()
    with SimLoop() as loop:
        process, disk = loop.process("node"), new_disk(log)
        node = Node(process, disk, FAST, random.Random(1))

        disk.capacity_bytes = 0
        task = process.spawn(node.follow(log))
        loop.run(asyncio.sleep(60))
        assert node.digests == {}
        assert node.failures == []
        assert not task.done()

        # Disk space returns.
        disk.capacity_bytes = 1 << 30
        loop.run(asyncio.sleep(10))
        assert list(node.digests) == [MARKER_INDEX]
        assert task.done()


def test_a_failed_sync_of_a_manifest_is_reported() -> None:
    log = log_with_one_marker()
    with SimLoop() as loop:
        process, disk = loop.process("node"), new_disk(log)
        node = Node(process, disk, FAST, random.Random(1))
        disk.fail_sync(".manifest")
        run(loop, process, node.follow(log))
        assert node.digests == {}
        assert isinstance(node.failures[0], StorageFailed)


def test_a_snapshot_submitted_during_the_start_is_not_cleared_away() -> None:
    """Bug: on a slow disk, the start took the table file of a new marker for a leftover, and removed it.

    Then a manifest named that file, and the node had lost it.
    """
    log = log_with_one_marker()
    with SimLoop() as loop:
        process, disk = loop.process("node"), new_disk(log)
        node = Node(process, disk, FAST, random.Random(1), io_thread_pace=Pace(slowness=2000))

        async def work() -> None:
            starting = asyncio.create_task(node.checkpointer.start())
            await asyncio.sleep(0)
            for frame in log.frames:
                node.apply(log, frame)
            await starting
            await node.checkpointer.drain()

        run(loop, process, work())

        assert list(node.digests) == [MARKER_INDEX]
        assert node.failures == []
        [table] = node.store.manifest.tables
        assert disk.exists(f"{STORE}/{names.table_name(table.digest)}")
