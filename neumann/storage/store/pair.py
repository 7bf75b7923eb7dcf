"""Detects that an operator copied a backup of store/ over the directory of a member.

Such a copy only adds older files and replaces others with equal ones. The node would replay its log to the
newest state, and the operator would wrongly believe that the backup was restored.

So store/ and raft/ each have a file `pair` with the same random token. The token changes a second after a
snapshot, every minute and at an orderly stop, so a backup of store/ has an outdated one. The file in store/
is written first, and a crash can leave raft/ with the previous token. Each file therefore holds the previous
token too, and raft/ may match either.
"""

from neumann.env import Disk
from neumann.env.files import read_small_file, write_durable
from neumann.format.names import Paths
from neumann.format.node_files import encode_note
from neumann.format.small_files import RAFT_PAIR, STORE_PAIR, SmallFile


def renew(disk: Disk, paths: Paths, token: bytes) -> None:
    """Give both directories a new token."""
    previous_token = _read_tokens(disk, paths, RAFT_PAIR)[0]
    note = encode_note([token.hex(), previous_token])
    write_durable(disk, STORE_PAIR.path(paths), note)
    write_durable(disk, RAFT_PAIR.path(paths), note)


def is_copied(disk: Disk, paths: Paths) -> bool:
    """Return whether store/ comes from a different point in time than raft/. False if either has no token."""
    raft_token = _read_tokens(disk, paths, RAFT_PAIR)[0]
    store_tokens = _read_tokens(disk, paths, STORE_PAIR)
    return bool(raft_token) and bool(store_tokens[0]) and raft_token not in store_tokens


def _read_tokens(disk: Disk, paths: Paths, file: SmallFile[list[str]]) -> list[str]:
    """Return the current and the previous token. Both are empty if the file is missing or corrupt."""
    return read_small_file(disk, paths, file) or ["", ""]
