"""A cleanly stopped node survives if any one of its files or directories is missing, empty or unreadable.

Whole nodes start on simulated disks (tests/sim), with one fault on one path at a time. The node must either
serve every acknowledged row, or not serve and destroy nothing. verify-checksums must fail wherever the files
alone prevent a start. `check_fault` has these checks, and `test_every_file` calls it for each path.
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
SEGMENT_BYTES = 4096
ROW_BYTES = 700


class FaultyDisk(SimDisk):
    """A simulated disk on which the inode `broken` fails with `fault`, under each of its names."""

    fault = ""
    broken = None

    def _raise_if_broken(self, path, inode, *faults):
        """Raise OSError if this is the broken inode, and its fault is one of those that affect the caller."""
        if self.fault in faults and inode is not None and inode is self.broken:
            code = errno.EACCES if self.fault == "EACCES" else errno.EIO
            raise OSError(code, os.strerror(code), path)

    def _find(self, path, follow=True, **options):
        """Look up an inode. A directory without permission also denies the lookup of all paths below it."""
        if self.fault and path != "/":
            parent = os.path.dirname(path)
            self._raise_if_broken(path, self._find(parent), "EACCES")
        inode = super()._find(path, follow, **options)
        self._raise_if_broken(path, inode, "EIO on lookup")
        return inode

    def open(self, path, **options):
        file = super().open(path, **options)
        inode = self._find(path)
        self._raise_if_broken(path, inode, "EACCES")
        real_pread = file.pread

        def pread(*arguments):
            self._raise_if_broken(path, inode, "EIO on read")
            return real_pread(*arguments)

        file.pread = pread
        return file

    def list(self, path):
        self._raise_if_broken(path, self._find(path), "EACCES", "EIO on read")
        return super().list(path)

    def lock(self, path):
        self._raise_if_broken(path, self._find(path), "EACCES")
        return super().lock(path)

    def _successor(self):
        """Keep the fault in a fork of the disk, and after a crash."""
        other = FaultyDisk()
        vars(other).update(vars(super()._successor()), fault=self.fault, broken=self.broken)
        return other


def is_serving(node):
    serves, _reason, _remedy = node.serving()
    return serves


class SimulatedCluster:
    """Simulated machines with copies of these disks. The last one is under test."""

    def __init__(self, disks):
        self.loop = SimLoop()
        network = Network(self.loop, Random(1), Trace(False))
        peers = {f"n{n}": f"n{n}:7878" for n in range(1, len(disks) + 1)}

        self.machines = []
        for name, disk in zip(peers, disks, strict=True):
            config = make_config(name, peers, Random(name), False)
            config = replace(
                config,
                wal=replace(config.wal, segment_bytes_max=SEGMENT_BYTES, retain_entries=1000),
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
        """Start the machine's node. It may refuse to start, and the machine is then down."""
        machine.power_on()
        try:
            await machine.start()
        except NeumannError, OSError:
            machine.exit()

    async def serves(self):
        """Start the tested node, and return whether it serves within 5 s. If so, it must have every row."""
        await self.start(self.tested)
        if self.tested.node is None:
            return False

        process, node = self.tested.running
        for _ in range(100):
            if is_serving(node) or node.failed.done():
                break
            await asyncio.sleep(0.05)

        keys = None
        with contextlib.suppress(NeumannError, OSError):
            if is_serving(node):
                keys = await process.call(keys_of(node))
        self.tested.exit()

        assert keys in (None, KEYS), "acknowledged rows are lost"
        return keys is not None

    async def opens_alone(self):
        """Return whether the tested node opens its state, while its peers are down."""
        await self.start(self.tested)
        is_open = self.tested.node is not None and self.tested.node.replica is not None
        if self.tested.is_up:
            self.tested.exit()
        return is_open

    async def init_cluster(self, **options):
        """Try `init-cluster` on the tested machine. It may be refused."""
        process = self.tested.power_on()
        request = InitRequest(PATHS.root, "n1", "n1:7878", segment_bytes=SEGMENT_BYTES, **options)
        with contextlib.suppress(NeumannError, OSError):
            await process.call(init_cluster(self.tested.env(process), request))
        self.tested.exit()


@cache
def stopped_disks(node_count, layout):
    """Return the disks of a cluster of `node_count` nodes that has written all `KEYS` and stopped cleanly."""
    cluster = SimulatedCluster([FaultyDisk() for _ in range(node_count)])

    async def script():
        for machine in cluster.machines:
            await cluster.start(machine)
        process, node = cluster.machines[0].running
        while not is_serving(node) or len(node.replica.raft.configuration.voters) < node_count:
            await asyncio.sleep(0.1)

        for number, key in enumerate(KEYS):
            await process.call(node.write(put(key, Random(number).randbytes(ROW_BYTES))))
            await asyncio.sleep(0.1)
            if number in LAYOUTS[layout]:
                await process.call(node.snapshot())

        await asyncio.sleep(2.0)
        for machine in reversed(cluster.machines):
            await machine.stop()

    cluster.run(script())
    return [machine.disk for machine in cluster.machines]


def is_link(disk, path):
    with contextlib.suppress(OSError):
        return bool(disk.read_link(path))
    return False


def is_directory(disk, path):
    return not is_link(disk, path) and disk.stat(path).is_directory


def is_file(disk, path):
    return not is_link(disk, path) and not disk.stat(path).is_directory


def walk(disk, directory):
    for name in disk.list(directory):
        path = f"{directory}/{name}"
        yield path
        if is_directory(disk, path):
            yield from walk(disk, path)


def cluster_with_fault(disks, path, fault):
    """Return a stopped cluster on copies of the disks. Its tested node has `fault` at `path`."""
    cluster = SimulatedCluster(disks)
    disk = cluster.tested.disk
    if fault == "empty":
        disk.open(path, write=True).truncate(0)
    elif fault == "missing" and is_directory(disk, path):
        disk.remove_tree(path)
    elif fault == "missing":
        disk.unlink(path)
    else:
        disk.broken = disk._find(path, follow=False)
        disk.fault = fault
    return cluster


def undo_fault(disk, original, path):
    """End the fault, and copy missing or empty files at `path` from `original`. Nothing else changes."""
    disk.fault = ""
    candidates = walk(original, path) if is_directory(original, path) else [path]
    for file_path in candidates:
        if not is_file(original, file_path):
            continue
        if not disk.exists(file_path):
            disk.make_dirs(os.path.dirname(file_path))
            write_new(disk, file_path, b"")
        if not disk.stat(file_path).size_bytes:
            disk.open(file_path, write=True).pwrite(read_file(original, file_path), 0)


def paths_to_break(disk, fault):
    """Return the paths in the data directory to which this fault applies."""
    paths = list(walk(disk, PATHS.root))
    assert {PATHS.vote, PATHS.identity, PATHS.sync_mark} < {*paths}
    assert len(disk.list(PATHS.wal)) > 2

    if fault == "missing":
        paths.remove(PATHS.raft)  # Removing all of raft/ is how an operator asks for the snapshot alone.
    if fault == "empty":
        return [path for path in paths if is_file(disk, path)]
    return paths


def passes_verification(disk):
    try:
        return not verify_directory(disk, PATHS.root).corruption
    except NeumannError, OSError:
        return False


def check_fault(disks, path, fault):
    """Assert that the last node handles `fault` at `path` as the module's docstring says."""
    cluster = cluster_with_fault(disks, path, fault)
    if passes_verification(cluster.tested.disk):
        alone = cluster_with_fault(disks, path, fault)
        assert alone.run(alone.opens_alone()), "verify-checksums passes, and the node does not start"

    async def serves_despite_fault():
        for peer in cluster.machines[:-1]:
            await cluster.start(peer)
        if await cluster.serves():
            return True

        undo_fault(cluster.tested.disk, disks[-1], path)
        assert await cluster.serves(), "the failed start has destroyed something"
        return False

    has_served = cluster.run(serves_despite_fault())
    is_sole_voter = len(disks) == 1
    if is_sole_voter and not has_served:
        check_recovery_commands(cluster_with_fault(disks, path, fault), path, fault)


def check_recovery_commands(cluster, path, fault):
    """Assert that the operator's next commands lose no row, and recover from the loss of a small file."""

    async def serves_after_commands():
        await cluster.init_cluster()
        await cluster.serves()  # It need not serve yet, but this asserts that no row is lost if it does.
        await cluster.init_cluster(new_timeline=True)
        return await cluster.serves()

    has_recovered = cluster.run(serves_after_commands())

    is_small_file = path in (PATHS.vote, PATHS.identity, PATHS.sync_mark)
    if is_small_file and fault in ("missing", "empty"):
        assert has_recovered, "the remedy does not work"


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize(
    "node_count",
    [
        pytest.param(1, id="sole voter"),
        pytest.param(3, id="member of three", marks=pytest.mark.release("campaigns")),
    ],
)
def test_every_file(node_count, layout, fault):
    disks = stopped_disks(node_count, layout)
    assert passes_verification(disks[-1])

    failures = []
    for path in paths_to_break(disks[-1], fault):
        try:
            check_fault(disks, path, fault)
        except AssertionError as error:
            failures.append(f"{path}: {error}".splitlines()[0])

    assert not failures, "\n".join(failures)


def test_verification_fails_for_a_store_from_another_cluster():
    disk = stopped_disks(1, "no snapshot")[0].fork()
    foreign_disk = stopped_disks(3, "two snapshots")[-1]
    disk.remove_tree(PATHS.store)
    undo_fault(disk, foreign_disk, PATHS.store)  # This fills store/ with the other cluster's files.

    problems = verify_directory(disk, PATHS.root).corruption

    assert [problem.path for problem in problems] == [PATHS.store]
