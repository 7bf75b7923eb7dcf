"""The durable record of the timelines that competed with a node's own while it ran.

The repository can't tell a successor from a stray copy beside an idle store: both continue its last write.
Only the node that ran meanwhile knows, and leftover.py reads this before it replaces a directory.
The file is in raft/, so it moves to aside/ with the state that it describes. Beside timelines, it may
hold COPY (backup/directory_verdict.py).
"""

import shlex
from collections.abc import Iterable

from neumann.env.files import read_small_file, write_durable
from neumann.env.interfaces import Disk
from neumann.env.mutex import Mutex
from neumann.format import small_files
from neumann.format.ids import Timeline
from neumann.format.names import Paths
from neumann.format.node_files import encode_note

_WRITING = Mutex()
"""The stream, the probe and the look for rivals each record from a thread of their own."""


def read(disk: Disk, paths: Paths) -> set[str]:
    """Return the recorded rivals, as text. Raises Corrupt or OSError if the record can't be read."""
    return set(read_small_file(disk, paths, small_files.RIVALS) or ())


def corruption_remedy(paths: Paths) -> str:
    """Return the remedy for a record that is corrupt. Nothing can rebuild it."""
    return (
        "this file records other instances that ran at the same time as this one; if none did, "
        f"or the repository has the state that you want, run: {shlex.join(['rm', paths.rivals])}"
    )


def record(disk: Disk, paths: Paths, rivals: Iterable[Timeline | str]) -> None:
    """Add these rivals. Blocks, and writes only if one of them is new."""
    with _WRITING:
        known = read(disk, paths)
        if new := set(map(str, rivals)) - known:
            write_durable(disk, paths.rivals, encode_note(sorted(known | new)))
