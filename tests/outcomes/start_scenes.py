"""Builds the data directories and repositories of starts.py, with real runs on simulated machines.

The directory is on machine `a`. Each scene is built once, and must not be changed afterwards.
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import cache
from random import Random
from typing import NamedTuple

from neumann.backup.archive.targets import LATEST, Target, TargetKind
from neumann.backup.data_directory import swap
from neumann.backup.files.writer_record import SILENCE_S
from neumann.config import BackupConfig, StoreConfig, WalConfig
from neumann.embedded.options import NODE_ID, config_of
from neumann.env.files import read_file, write_durable
from neumann.format import names
from neumann.format.frame import HEADER_BYTES
from neumann.format.ids import Timeline
from neumann.format.names import Paths
from neumann.node.lifecycle import leftover
from neumann.storage.store.manifests import load_newest
from neumann.storage.wal.segment_file import intact_frames
from tests.campaigns.instances.bucket import DATA_DIR, Bucket
from tests.campaigns.instances.instance import Instance
from tests.sim.disk import SimDisk
from tests.sim.loop import SimLoop
from tests.sim.machine import Machine
from tests.sim.net import Network
from tests.sim.trace import Trace
from tests.support.memory_backend import OBJECT_STORE, Storage

PATHS = Paths(DATA_DIR)
CONFIG = replace(
    config_of(DATA_DIR, NODE_ID, {}),
    wal=WalConfig(segment_bytes_max=16384),
    store=StoreConfig(disk_free_bytes_min=0, scrub_bytes_per_s=0),
    backup=BackupConfig(protect="s3://memory/repo", upload_interval=0.0),
)
_BEFORE_ALL_WRITES = Target(TargetKind.INDEX, "index 1", index=1)
assert SILENCE_S < 60, "scenes are a minute apart, so that no start is a prompt restart"


class Scene(NamedTuple):
    """A machine's disk, the objects of the repository, and the minute on the clock."""

    disk: SimDisk
    objects: dict[str, bytes]
    minute: int = 0

    @property
    def timeline(self) -> Timeline:
        return load_newest(self.disk, PATHS.store).history.timeline

    def on_empty_disk(self) -> Scene:
        return self._replace(disk=NEW.disk)


NEW = Scene(SimDisk(), {names.CREATED: b"created"})
NEW.disk.make_dirs(DATA_DIR)


def play[T](scene: Scene, name: str, act: Callable[[Machine, Bucket], Awaitable[T]]) -> T:
    """Run `act` a minute later, on copies of the disk and the repository. `name` is the machine's."""
    with SimLoop() as loop:
        random = Random(f"{name} {scene.minute} {len(scene.objects)}")
        machine = Machine(loop, Network(loop, random, Trace()), random, CONFIG, SimDisk())
        machine.name, machine.disk = name, scene.disk.fork()
        machine.clock.skew_ns = (scene.minute + 1) * 60 * 10**9

        bucket = Bucket(CONFIG.backup.protect, OBJECT_STORE, machine.clock)
        bucket.objects = dict(scene.objects)
        bucket._random = random  # Otherwise each operator's restore would begin the same timeline.
        return loop.run(act(machine, bucket), 1000)


def _after(scene: Scene, name: str, act: Callable[[Machine, Bucket], Awaitable[None]]) -> Scene:
    """Return the scene that `act` leaves behind."""

    async def act_and_look(machine, bucket):
        await act(machine, bucket)
        return Scene(machine.disk, bucket.objects, scene.minute + 1)

    return play(scene, name, act_and_look)


async def _open(machine: Machine, bucket: Bucket) -> Instance:
    instance = Instance(machine, bucket, Random(f"{machine.name} {machine.clock.skew_ns}"))
    instance.link.latency_s = 0.001
    assert await instance.open() is None
    return instance


def _run(scene: Scene, name: str, *, writes: int, closes: bool = True) -> Scene:
    """Open the store, write, and upload. Then close it, or else kill it."""

    async def run(machine, bucket):
        instance = await _open(machine, bucket)
        for number in range(writes):
            await instance.put(f"{name} {scene.minute} {number}", 0)
        assert await (instance.close() if closes else instance.wait_protected(30)) is None
        instance.end()

    return _after(scene, name, run)


def _restore(scene: Scene, name: str, target: Target) -> Scene:
    """Restore onto an empty disk, as an operator does. The repository does not learn of that."""

    async def restore(machine, bucket):
        assert bucket.restore(machine.disk, target).refusal is None

    return _after(scene.on_empty_disk(), name, restore)


def _retire(scene: Scene, timeline: Timeline) -> Scene:
    marker = f"{names.WAL}/{names.retired_name(timeline)}"
    return scene._replace(objects=scene.objects | {marker: b"retired\n"})


async def _retire_readers(machine: Machine, bucket: Bucket) -> None:
    env = bucket.file_env(machine.disk, machine.clock, Storage(bucket.objects), Random(0))
    leftover.retire_readers(env, CONFIG)


async def _set_aside(machine: Machine, bucket: Bucket) -> None:
    swap.set_aside(machine.disk, PATHS, "restore", machine.clock.wall_ns())


@cache
def _killed_runs(is_reader: bool) -> dict[str, Scene]:
    """Return one run at two moments with the same repository: all is uploaded, and then a write is not."""
    scenes = {}
    before = repository("closed", "reader") if is_reader else NEW

    async def run(machine, bucket):
        instance = await _open(machine, bucket)
        if not is_reader:
            await instance.put("sent", 0)
            assert await instance.wait_protected(30) is None
        instance.link.is_down = True
        scenes["killed"] = Scene(machine.disk.fork(), dict(bucket.objects), before.minute + 1)

        await instance.put("unsent", 0)
        instance.end()
        scenes["unsent"] = scenes["killed"]._replace(disk=machine.disk)

    play(before, "b" if is_reader else "a", run)
    return scenes


def _torn() -> Scene:
    """Return the killed directory, with the beginning of the frame of the unsent write."""
    killed, unsent = directory("killed"), directory("unsent")
    path = f"{PATHS.wal}/{max(filter(names.parse_segment, killed.disk.list(PATHS.wal)))}"
    data = read_file(killed.disk, path)
    torn_end = intact_frames(data, path).bytes + HEADER_BYTES + 1

    disk = killed.disk.fork()
    write_durable(disk, path, read_file(unsent.disk, path)[:torn_end].ljust(len(data), b"\0"))
    return killed._replace(disk=disk)


@cache
def directory(past: str) -> Scene:
    """Return a directory with this past, and the repository as its last run has left it."""
    match past:
        case "empty":
            return directory("closed").on_empty_disk()
        case "idle":
            return _run(NEW, "a", writes=0)
        case "closed":
            return _run(NEW, "a", writes=1)
        case "killed" | "unsent":
            return _killed_runs(is_reader=False)[past]
        case "torn":
            return _torn()
        case "idle-aside" | "closed-aside":
            return _after(directory(past.removesuffix("-aside")), "a", _set_aside)
        case "restored":
            return _restore(directory("closed"), "a", LATEST)
        case "rolled-back":
            return _restore(directory("closed"), "a", _BEFORE_ALL_WRITES)
        case "reader" | "successor":
            return repository("closed", past)
        case "reader-unsent":
            return _killed_runs(is_reader=True)["unsent"]
    raise ValueError(past)


_SAME_REPOSITORY = {
    "empty": "closed",
    "idle-aside": "idle",
    "closed-aside": "closed",
    "restored": "closed",
    "rolled-back": "closed",
    "unsent": "killed",
    "torn": "killed",
    "reader-unsent": "reader",
}
"""These directories have uploaded nothing of their own, so their repository goes on from another one's."""


@cache
def repository(past: str, since: str) -> Scene:
    """Return the repository of a directory after a later event, with the disk that has caused it."""
    if past in _SAME_REPOSITORY:
        return repository(_SAME_REPOSITORY[past], since)
    origin = directory(past)

    match since:
        case "same":
            return origin
        case "continued":
            return _run(origin, "a", writes=3)
        case "reader-retired":
            return _after(origin._replace(disk=directory("closed").disk), "a", _retire_readers)
        case "own-retired":
            return _retire(origin, origin.timeline)
        case "own-retired-parent-continued":
            return _run(
                repository(past, "own-retired")._replace(disk=directory("closed").disk), "a", writes=1
            )
        case "reader":
            return _run(origin.on_empty_disk(), "b", writes=0)
        case "killed-reader":
            return _run(origin.on_empty_disk(), "b", writes=0, closes=False)
        case "successor":
            return _run(origin.on_empty_disk(), "b", writes=1)
        case "continued-successor":
            return _run(repository(past, "continued").on_empty_disk(), "b", writes=1)
        case "rollback":
            return _run(_restore(origin, "b", _BEFORE_ALL_WRITES), "b", writes=1)
        case "new":
            return origin._replace(objects=NEW.objects)
        case "missing":
            return origin._replace(objects={})
        case "foreign":
            return _foreign()
        case "own-claim" | "foreign-claim":
            owner = origin if since == "own-claim" else _foreign()
            key = f"{names.CLAIM}/{names.CLAIM_OWNER}"
            return origin._replace(objects=NEW.objects | {key: owner.objects[key]})
    return _beside_a_successor(past, since)


def _beside_a_successor(past: str, since: str) -> Scene:
    origin = directory(past)
    later = repository(past, "continued-successor" if since.startswith("continued-") else "successor")

    match since.removeprefix("continued-"):
        case "retired":
            return _retire(later, origin.timeline)
        case "successor-retired":
            return _retire(later, later.timeline)
        case "successor-lost":
            prefix = _log_prefix(later.timeline)
            return _without(later, lambda key: key.startswith(prefix) or key.endswith(".table"))
        case "successor-expired":
            prefix = _log_prefix(origin.timeline)
            return _without(later, lambda key: key.startswith(prefix) and names.SEGMENT in key)
        case "conflict":
            added = {key: data for key, data in later.objects.items() if key not in origin.objects}
            return later._replace(objects=repository(past, "continued").objects | added)
    raise ValueError(since)


def _log_prefix(timeline: Timeline) -> str:
    return f"{names.WAL}/{names.history_name(timeline).removesuffix('.history')}"


def _without(scene: Scene, is_gone: Callable[[str], bool]) -> Scene:
    return scene._replace(objects={key: data for key, data in scene.objects.items() if not is_gone(key)})


@cache
def _foreign() -> Scene:
    return _run(NEW, "z", writes=1)
