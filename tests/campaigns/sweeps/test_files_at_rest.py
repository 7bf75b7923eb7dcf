"""Each file and directory of a cleanly stopped node in turn: missing, empty, or failing with EIO or EACCES.

Whole nodes start on the simulated disk. The node serves every acknowledged row, or it does not serve and
destroys nothing. verify-checksums fails wherever the files alone prevent a start.
"""

import asyncio
import contextlib
import errno
import os
from dataclasses import replace
from functools import cache
from random import Random

import pytest

from neumann.backup.restore.init_cluster import InitRequest, init_cluster
from neumann.env.files import read_file, write_new
from neumann.errors import NeumannError
from neumann.format.names import Paths
from neumann.offline.tools.verify_directory import verify_directory
from tests.sim.disk import SimDisk
from tests.sim.loop import SimLoop
from tests.sim.machine import Machine
from tests.sim.net import Network
from tests.sim.settings import make_config
from tests.sim.trace import Trace
from tests.support.nodes import keys_of, put

pytestmark = pytest.mark.integration

PATHS = Paths("/data")
KEYS = [f"{number:02}" for number in range(16)]
FAULTS = ("missing", "empty", "EIO on lookup", "EIO on read", "EACCES")
LAYOUTS = {"no snapshot": (), "two snapshots": (2, 5)}
"""The rows after which a snapshot is taken. The log after the last one has several segments."""


class FaultyDisk(SimDisk):
    """One file or directory fails, under each of its names."""

    fault, broken = "", None

    def _fail(self, path, node, *faults):
        if self.fault in faults and node is not None and node is self.broken:
            number = errno.EACCES if self.fault == "EACCES" else errno.EIO
            raise OSError(number, os.strerror(number), path)

    def _find(self, path, follow=True, **more):
        if self.fault and path != "/":
            parent = os.path.dirname(path)
            self._fail(path, self._find(parent), "EACCES")
        node = super()._find(path, follow, **more)
        self._fail(path, node, "EIO on lookup")
        return node

    def open(self, path, **how):
        file = super().open(path, **how)
        node = self._find(path)
        self._fail(path, node, "EACCES")
        read = file.pread
        file.pread = lambda *part: self._fail(path, node, "EIO on read") or read(*part)
        return file

    def list(self, path):
        self._fail(path, self._find(path), "EACCES", "EIO on read")
        return super().list(path)

    def lock(self, path):
        self._fail(path, self._find(path), "EACCES")
        return super().lock(path)

    def _successor(self):
        other = FaultyDisk()
        vars(other).update(vars(super()._successor()), fault=self.fault, broken=self.broken)
        return other


class Site:
    """Machines with copies of these disks. The last one is under test."""

    def __init__(self, disks):
        self.loop = SimLoop()
        network = Network(self.loop, Random(1), Trace(False))
        peers = {f"n{n}": f"n{n}:7878" for n in range(1, len(disks) + 1)}
        self.machines = []
        for name, disk in zip(peers, disks, strict=True):
            config = make_config(name, peers, Random(name), False)
            config = replace(
                config,
                wal=replace(config.wal, segment_bytes_max=4096, retain_entries=1000),
                snapshot=replace(config.snapshot, interval_entries=1000, publish_interval_s=0.0),
            )
            machine = Machine(self.loop, network, Random(name), config, SimDisk())
            machine.disk = disk.fork()
            self.machines.append(machine)
        self.tested = self.machines[-1]

    def run(self, script):
        with self.loop:
            return self.loop.run(script, 1000.0)

    async def start(self, machine):
        machine.power_on()
        try:
            await machine.start()
        except (NeumannError, OSError):
            machine.exit()

    async def serves(self):
        """Start the node. If it serves within a while, it must have every row."""
        await self.start(self.tested)
        if self.tested.node is None:
            return False
        process, node = self.tested.running
        keys = None
        for _ in range(100):
            if node.serving()[0] or node.failed.done():
                break
            await asyncio.sleep(0.05)
        with contextlib.suppress(NeumannError, OSError):
            keys = await process.call(keys_of(node)) if node.serving()[0] else None
        self.tested.exit()
        assert keys in (None, KEYS), "acknowledged rows are lost"
        return keys is not None

    async def opens_alone(self):
        await self.start(self.tested)
        is_open = self.tested.node is not None and self.tested.node.replica is not None
        if self.tested.is_up:
            self.tested.exit()
        return is_open

    async def init_cluster(self, **options):
        process = self.tested.power_on()
        request = InitRequest(PATHS.root, "n1", "n1:7878", segment_bytes=4096, **options)
        with contextlib.suppress(NeumannError, OSError):
            await process.call(init_cluster(self.tested.env(process), request))
        self.tested.exit()


@cache
def stopped(count, layout):
    """The disks of a cluster that took all rows and stopped cleanly."""
    site = Site([FaultyDisk() for _ in range(count)])

    async def script():
        for machine in site.machines:
            await site.start(machine)
        process, node = site.machines[0].running
        while not node.serving()[0] or len(node.replica.raft.configuration.voters) < count:
            await asyncio.sleep(0.1)
        for number, key in enumerate(KEYS):
            await process.call(node.write(put(key, Random(number).randbytes(700))))
            await asyncio.sleep(0.1)
            if number in LAYOUTS[layout]:
                await process.call(node.snapshot())
        await asyncio.sleep(2.0)
        for machine in reversed(site.machines):
            await machine.stop()

    site.run(script())
    return [machine.disk for machine in site.machines]


def is_link(disk, path):
    with contextlib.suppress(OSError):
        return bool(disk.read_link(path))
    return False


def walk(disk, directory):
    for name in disk.list(directory):
        yield (path := f"{directory}/{name}")
        if not is_link(disk, path) and disk.stat(path).is_directory:
            yield from walk(disk, path)


def is_file(disk, path):
    return not is_link(disk, path) and not disk.stat(path).is_directory


def with_fault(disks, path, fault):
    site = Site(disks)
    disk = site.tested.disk
    if fault == "empty":
        disk.open(path, write=True).truncate(0)
    elif fault != "missing":
        disk.broken, disk.fault = disk._find(path, follow=False), fault
    elif is_link(disk, path) or is_file(disk, path):
        disk.unlink(path)
    else:
        disk.remove_tree(path)
    return site


def undo(disk, original, path):
    """End the fault, and change nothing else."""
    disk.fault = ""
    is_directory = not is_link(original, path) and not is_file(original, path)
    for one in walk(original, path) if is_directory else [path]:
        if is_file(original, one) and not disk.exists(one):
            disk.make_dirs(os.path.dirname(one))
            write_new(disk, one, b"")
        if is_file(original, one) and not disk.stat(one).size_bytes:
            disk.open(one, write=True).pwrite(read_file(original, one), 0)


def targets(disk, fault):
    """Removing all of raft/ is how an operator asks for the snapshot alone."""
    paths = [path for path in walk(disk, PATHS.root) if (path, fault) != (PATHS.raft, "missing")]
    assert {PATHS.vote, PATHS.identity, PATHS.sync_mark} < {*paths}
    assert len(disk.list(PATHS.wal)) > 2
    return [path for path in paths if fault != "empty" or is_file(disk, path)]


def passes_verification(disk):
    try:
        return not verify_directory(disk, PATHS.root).corruption
    except (NeumannError, OSError):
        return False


def check(disks, path, fault):
    site = with_fault(disks, path, fault)
    if passes_verification(site.tested.disk):
        alone = with_fault(disks, path, fault)
        assert alone.run(alone.opens_alone()), "verify-checksums passes, and the node does not start"

    async def script():
        for peer in site.machines[:-1]:
            await site.start(peer)
        if await site.serves():
            return True
        undo(site.tested.disk, disks[-1], path)
        assert await site.serves(), "the failed start has destroyed something"
        return False

    if not site.run(script()) and len(disks) == 1:
        check_commands(with_fault(disks, path, fault), path, fault)


def check_commands(site, path, fault):
    """What an operator tries next loses no row either, and recovers from the loss of a small file."""

    async def script():
        await site.init_cluster()
        await site.serves()
        await site.init_cluster(new_timeline=True)
        return await site.serves()

    is_small = path in (PATHS.vote, PATHS.identity, PATHS.sync_mark)
    assert site.run(script()) or not (is_small and fault in ("missing", "empty")), "the remedy does not work"


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("count", [1, 3], ids=["sole voter", "member of three"])
def test_every_file(count, layout, fault):
    disks, failures = stopped(count, layout), []
    assert passes_verification(disks[-1])
    for path in targets(disks[-1], fault):
        try:
            check(disks, path, fault)
        except AssertionError as error:
            failures.append(f"{path}: {error}".splitlines()[0])
    assert not failures, "\n".join(failures)


def test_verification_fails_for_a_store_from_another_cluster():
    disk, other = stopped(1, "no snapshot")[0].fork(), stopped(3, "two snapshots")[-1]
    disk.remove_tree(PATHS.store)
    undo(disk, other, PATHS.store)
    assert [one.path for one in verify_directory(disk, PATHS.root).corruption] == [PATHS.store]
