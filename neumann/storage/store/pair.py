"""Notices a backup that was copied over the state of a member.

Such a copy replaces files with equal ones and adds older ones. The log then leads to the newest state again,
and the node would serve as if nothing had been copied. So store/ and raft/ each have a file `pair` with
the same random name. It changes a second after a snapshot, each minute and at an orderly stop, and a backup
of store/ has an earlier one. store/ is written first. It also has the name before, because a crash can come
between.
"""

from __future__ import annotations

from neumann.env import Disk
from neumann.env.files import read_file, write_durable
from neumann.errors import Corrupt
from neumann.format.names import Paths
from neumann.format.node_files import decode_note, encode_note


def renew(disk: Disk, paths: Paths, token: bytes) -> None:
    """Give both directories a new name."""
    note = encode_note([token.hex(), _read(disk, f"{paths.raft}/pair")[0]])
    write_durable(disk, f"{paths.store}/pair", note)
    write_durable(disk, f"{paths.raft}/pair", note)


def is_copied(disk: Disk, paths: Paths) -> bool:
    """Whether store/ is of another time than raft/."""
    name = _read(disk, f"{paths.raft}/pair")[0]
    store_names = _read(disk, f"{paths.store}/pair")
    return bool(name) and bool(store_names[0]) and name not in store_names


def _read(disk: Disk, path: str) -> list[str]:
    """The name and the name before; empty if the file is missing or corrupt: then nothing is known."""
    try:
        return decode_note(read_file(disk, path), path)
    except (FileNotFoundError, Corrupt):
        return ["", ""]
