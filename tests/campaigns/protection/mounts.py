"""The traits of a NAS or a USB disk: it refuses some names, and other programs leave their files on it."""

import asyncio
import posixpath
import re

FOREIGN_NAMES = (
    *("@eaDir/{}@SynoEAStream", "#recycle/desktop.ini", ".DS_Store", "._{}", "Thumbs.db"),
    *(".nfs000000000001", ".syncthing.{}.tmp", "~1F3A.tmp", "notes.txt"),
)
"""`{}` stands for the name of a file beside it."""


def draw_traits(world, random):
    """Returns whether other programs write to the repository."""
    if world.capabilities.directories and random.random() < 0.5:
        world.note("mounts with Windows names")
        for storage in world.storages.values():
            storage.has_windows_names = True
    return random.random() < 0.5


async def leave_foreign_files(world, random):
    """Add files beside neumann's files and directories, and check that neumann deletes none of them."""
    while True:
        await asyncio.sleep(random.uniform(0.1, 2))
        storage = world.storage
        assert not storage.foreign_deletes, f"deleted files of other programs: {storage.foreign_deletes}"
        own = sorted(storage.objects.keys() - storage.foreign)
        manifests = [key for key in own if key.endswith("/manifest")]
        if not (keys := random.choice((own, manifests))):
            continue
        parts = random.choice(keys).split("/")
        *directory, name = parts[: random.choice((len(parts), random.randint(1, len(parts))))]
        key = posixpath.join(*directory, random.choice(FOREIGN_NAMES).format(name))
        storage.foreign.add(key)
        storage.objects[key] = f"another program wrote {key}".encode()
        world.counts["foreign files"] += 1


def check_report(world, report):
    """A check blames no foreign file, and no deleted backup of which only such files are left."""
    storage = world.storage
    text = " ".join(problem.message for problem in report.problems)
    own = " ".join(storage.objects.keys() - storage.foreign)
    for key in sorted(storage.foreign & storage.objects.keys()):
        assert key.removeprefix("encrypted/") not in text, f"{key} is reported: {text}"
        if backup := re.search(r"snapshots/(\d+-\d+)/", key):
            mention = re.compile(rf"\b{backup[1]}\b")
            if not mention.search(own):
                assert not mention.search(text), f"the deleted backup {backup[1]} is reported: {text}"
                world.counts["foreign files in deleted backups"] += 1
