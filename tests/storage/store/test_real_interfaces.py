"""The checkpoint pipeline on the real doors: threads, a helper process, a file system, two event loops."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import pytest
import uvloop

from neumann.env.disk import RealDisk
from neumann.env.helper_jobs import RealJobs
from neumann.env.io_thread import RealIoThread
from neumann.errors import Corrupt
from neumann.format import special as special_format
from neumann.format.command import decode_body
from neumann.format.frame import Kind
from neumann.format.manifest import Manifest, layout_digest
from neumann.format.special import Marker
from neumann.storage.machine.apply import apply_data
from neumann.storage.machine.state import MachineState, apply_special
from neumann.storage.store.checkpoint import Checkpointer
from neumann.storage.store.compaction import FAN
from neumann.storage.store.manifests import load_newest
from neumann.storage.store.store import LsmTree
from tests.storage.store.log import Log, some_command
from tests.support.rows import HISTORY, manifest_of

pytestmark = pytest.mark.integration

MARKERS = FAN + 3


class Owner:
    """A checkpoint.Owner that remembers its events."""

    def __init__(self) -> None:
        self.made: list[Manifest] = []
        self.failures: list[Exception] = []

    def snapshot_made(self, manifest: Manifest, digest: bytes, _: Marker) -> None:
        assert digest == layout_digest(manifest)
        self.made.append(manifest)

    def pinned(self) -> list[bytes]:
        return []

    async def repair_file(self, error: Corrupt) -> bool:
        raise error

    def merged(self, seconds: float, written_bytes: int) -> None:
        assert seconds >= 0
        assert written_bytes > 0

    def failed(self, error: Exception) -> None:
        self.failures.append(error)


async def checkpoints(directory: Path) -> None:
    """Make enough markers for a merge while a lane reads; then read everything from the disk again."""
    rng, disk, log = random.Random(1), RealDisk(), Log(HISTORY.base)
    store = LsmTree.open(disk, str(directory), manifest_of(), 1 << 20)
    state = MachineState.from_manifest(store.manifest)
    owner = Owner()
    made, failures = owner.made, owner.failures
    jobs, io_thread, read_thread = RealJobs(), RealIoThread("checkpoint"), RealIoThread("read")
    checkpointer = Checkpointer(disk, jobs, io_thread, store, owner)
    await checkpointer.start()
    for number in range(MARKERS):
        first = len(log.frames)
        after = log.last.index
        for _ in range(5):
            log.add(Kind.DATA, [some_command(rng, 40) for _ in range(10)])
        while number == MARKERS - 1 and not checkpointer.finished_compaction:
            assert failures == []
            await asyncio.sleep(0.01)
        marker = Marker(snapshot=True, compaction=checkpointer.finished_compaction)
        log.add_special(marker)
        for frame in log.frames[first:-1]:
            result = apply_data(state, frame.header, decode_body(frame.body), store.active.rows, store.get)
            store.active.note(frame, result.skipped)
        apply_special(state, log.frames[-1].header, special_format.decode(log.frames[-1]))
        path = str(directory / f"log-{number}")
        log.store(disk, path)
        expected = store.view().scan()
        frozen = store.freeze(state.applied, state.time_ns)
        checkpointer.submit(marker, frozen, state.copy(), log.pieces(path, after, log.last.index))
        assert await read_thread.run(store.view().scan) == expected
        if number >= FAN - 1:
            await checkpointer.drain()
            assert failures == []
            assert await read_thread.run(store.view().scan) == expected
    assert failures == []
    assert len(made) == MARKERS
    assert made[FAN - 1].compaction is not None
    assert made[-1].compaction is None
    assert len(made[-1].tables) < FAN
    await checkpointer.close()
    await jobs.close()
    io_thread.close()
    read_thread.close()
    assert load_newest(disk, str(directory)) == made[-1]
    reopened = LsmTree.open(disk, str(directory), made[-1], 0)
    assert reopened.view().scan() == expected
    for table in reopened.tables:
        table.verify()


@pytest.mark.parametrize("loop_factory", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_checkpoints(tmp_path: Path, loop_factory: object) -> None:
    with asyncio.Runner(loop_factory=loop_factory) as runner:  # type: ignore[arg-type]
        runner.run(checkpoints(tmp_path))
