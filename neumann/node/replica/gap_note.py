"""The file raft/gap, in which a leader with an archive_command notes an open gap in its archive.

The log drops the entry that declared the gap. Without the note, a restart would then end the report of a gap
that no backup has closed (status/archive_gap.py). Both functions block.
"""

from __future__ import annotations

import contextlib

from neumann.env.files import read_file, write_durable
from neumann.env.interfaces import Disk
from neumann.errors import Corrupt
from neumann.format.manifest import Manifest
from neumann.format.names import Paths
from neumann.format.node_files import decode_note, encode_note


def read(disk: Disk, paths: Paths, manifest: Manifest) -> int:
    """Return the noted index of the gap on the timeline of this manifest, or 0 if there is none."""
    try:
        timeline, index = decode_note(read_file(disk, paths.gap), paths.gap)
    except FileNotFoundError:
        return 0
    except (Corrupt, OSError):  # There was a gap, and any new backup follows it.
        return manifest.point.index
    return int(index) if timeline == str(manifest.history.timeline) else 0


def write(disk: Disk, paths: Paths, manifest: Manifest, index: int) -> None:
    """Note the index of an open gap, or with 0 delete the note."""
    if index:
        write_durable(disk, paths.gap, encode_note([str(manifest.history.timeline), str(index)]))
        return
    with contextlib.suppress(FileNotFoundError):
        disk.unlink(paths.gap)
