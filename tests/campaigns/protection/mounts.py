"""Gives the simulated repository the traits of a NAS or a USB disk. scenario.py uses it.

Such a mount may refuse the names that Windows forbids, and other programs leave *foreign* files on it.
neumann must neither delete those files nor report them as damage.
"""

import asyncio
import posixpath
import re

FOREIGN_NAMES = (
    *("@eaDir/{}@SynoEAStream", "#recycle/desktop.ini", ".DS_Store", "._{}", "Thumbs.db"),
    *(".nfs000000000001", ".syncthing.{}.tmp", "~1F3A.tmp", "notes.txt"),
)
"""`{}` stands for the name of a file beside it."""


def draw_traits(world, random):
    """Perhaps restrict the repositories to Windows names. Return whether other programs write to them."""
    if world.capabilities.directories and random.random() < 0.5:
        world.note("mounts with Windows names")
        for storage in world.storages.values():
            storage.has_windows_names = True
    return random.random() < 0.5


async def leave_foreign_files(world, random):
    """Keep adding foreign files beside neumann's own, and assert that neumann deletes none of them."""
    while True:
        await asyncio.sleep(random.uniform(0.1, 2))
        storage = world.storage
        assert not storage.foreign_deletes, f"deleted files of other programs: {storage.foreign_deletes}"

        own_keys = sorted(storage.objects.keys() - storage.foreign)
        manifests = [key for key in own_keys if key.endswith("/manifest")]
        candidates = random.choice((own_keys, manifests))
        if not candidates:
            continue

        # The new file's neighbour is one of neumann's files, or a directory on the path to it.
        components = random.choice(candidates).split("/")
        depth = random.choice((len(components), random.randint(1, len(components))))
        *directory, neighbour = components[:depth]
        key = posixpath.join(*directory, random.choice(FOREIGN_NAMES).format(neighbour))
        storage.foreign.add(key)
        storage.objects[key] = f"another program wrote {key}".encode()
        world.counts["foreign files"] += 1


def check_report(world, report):
    """Assert that a verification blames no foreign file, nor a deleted backup of which only such remain."""
    storage = world.storage
    problems_text = " ".join(problem.message for problem in report.problems)
    own_keys_text = " ".join(storage.objects.keys() - storage.foreign)

    for key in sorted(storage.foreign & storage.objects.keys()):
        assert key.removeprefix("encrypted/") not in problems_text, f"{key} is reported: {problems_text}"
        if backup := re.search(r"snapshots/(\d+-\d+)/", key):
            mention = re.compile(rf"\b{backup[1]}\b")
            if not mention.search(own_keys_text):
                assert not mention.search(problems_text), (
                    f"the deleted backup {backup[1]} is reported: {problems_text}"
                )
                world.counts["foreign files in deleted backups"] += 1
