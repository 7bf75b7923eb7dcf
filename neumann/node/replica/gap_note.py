"""The file raft/gap, in which the leaders of release 0.17 noted an open gap in their archive.

A node that finds it moves the gap into the replicated row (node/gap_recorder.py), and then deletes the
file. Both functions block.
"""

import contextlib

from neumann.env.files import read_small_file
from neumann.env.interfaces import Disk
from neumann.errors import Corrupt
from neumann.format import small_files
from neumann.format.manifest import Manifest
from neumann.format.names import Paths


def read(disk: Disk, paths: Paths, manifest: Manifest) -> int:
    """Return the noted index of the gap on the timeline of this manifest, or 0 if there is none."""
    try:
        note = read_small_file(disk, paths, small_files.GAP)
    except Corrupt, OSError:  # There was a gap, and any new backup follows it.
        return manifest.point.index
    if note is None:
        return 0

    timeline, index = note
    return int(index) if timeline == str(manifest.history.timeline) else 0


def delete(disk: Disk, paths: Paths) -> None:
    with contextlib.suppress(FileNotFoundError):
        disk.unlink(paths.gap)
