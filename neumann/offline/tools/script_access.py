"""Decides whether a command may open a store as a script would, which is without the store's settings.

The decision changes no file. Each refusal is an Unavailable error, because the command needs a node and
has none.
"""

import os

from neumann.config import NodeConfig
from neumann.env import local
from neumann.env.disk import RealDisk
from neumann.env.lock import lock_holder
from neumann.env.owner import refusal_of_root
from neumann.errors import Unavailable
from neumann.format.ids import Member
from neumann.format.names import EMBEDDED_NODE_ID, Paths
from neumann.node.lifecycle import protection_note
from neumann.offline.tools.store_files import OnlySnapshot, StoreFiles, advising_on_damage, read_store_files

START_ITS_NODE = (
    "start its server, and name it with --admin URL instead of --data-dir; "
    "or start its application, and run this command again"
)


def check_script_access(root: str, *, is_revert: bool = False) -> StoreFiles:
    """Return the rows of the store in `root`, or raise Unavailable unless a command may open that store.

    A revert may also open a sole voter that has a port or an archive. It repairs rows that the application
    must not serve, and the next start uploads that repair.
    """
    disk = RealDisk()
    paths = Paths(root)
    _require_owner(root)
    if not any(map(disk.exists, (paths.raft, paths.store))):
        raise no_store_error(root)

    # The node process of another command can be joined. The second look excludes one that has just ended.
    holder = lock_holder(paths.lock)
    if holder and not local.socket_address(root) and lock_holder(paths.lock) == holder:
        raise in_use_error(f"{root} is in use by process {holder}")

    with advising_on_damage(disk, paths):
        store = read_store_files(disk, root)
    if isinstance(store, OnlySnapshot):
        raise Unavailable(f"no node is running in {root}, and {store.reason}", remedy=START_ITS_NODE)
    if is_revert:
        return store

    if any(map(_has_port, store.manifest.configuration.members)):
        raise Unavailable(
            f"the store in {root} is stopped, and it belongs to a server or has run with listen",
            remedy=f"{START_ITS_NODE}; the application needs listen or shared=True",
        )
    if store.manifest.archiving.on or protection_note.find(disk, root):
        raise Unavailable(
            f"the store in {root} is stopped, and only its application can upload a change to its backups",
            remedy="start the application, with protect or shared=True, and run this command again; "
            'if this is a copy, open it in Python and call archive_stop("unprotected")',
        )
    return store


def no_store_error(root: str) -> Unavailable:
    return Unavailable(
        f"{root} holds no store",
        remedy="check --data-dir; a program creates a new store with `with neumann.sync.open(DIR)`",
    )


def in_use_error(problem: str) -> Unavailable:
    """Return the error for a directory whose holder takes no requests there. `problem` names the holder."""
    return Unavailable(
        f"{problem}, which does not share the store",
        remedy="close the store in that program, or open it there with shared=True; "
        "if that process is a server, name it with --admin URL instead of --data-dir",
    )


def _require_owner(root: str) -> None:
    """Raise Unavailable if this user cannot write to the store, or is root and would lock its owner out."""
    if refusal := refusal_of_root(root):
        raise _other_user_error(refusal.message, refusal.detail["owner"])

    for directory in filter(os.path.isdir, (root, local.run_directory(root))):
        owner = os.stat(directory).st_uid
        if owner != os.geteuid() and not os.access(directory, os.W_OK | os.X_OK, effective_ids=True):
            raise _other_user_error(f"{root} belongs to user {owner}", owner)


def _other_user_error(problem: str, owner: object) -> Unavailable:
    return Unavailable(problem, remedy=f"run this command as that user, with sudo -u '#{owner}'")


def _has_port(member: Member) -> bool:
    # A restore records the default address for an embedded store too, which never listens there.
    is_restored_embedded = (member.node_id, member.address) == (EMBEDDED_NODE_ID, NodeConfig().listen)
    return bool(member.address) and not is_restored_embedded
