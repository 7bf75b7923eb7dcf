"""Chooses the remedy for a data directory with corrupt or missing files.

The code that finds the damage only reports it, because it does not know whether the store has peers. A start,
a failed read, the scrub, the status and `verify-checksums` all ask here. tests/test_tidy.py checks that.
"""

from collections.abc import Sequence
from enum import Enum, auto

from neumann.errors import RefusedByState
from neumann.remedy import UNKNOWN_ADMIN, admin_command, current_flags, is_embedded, repository_in_python


class Damage(Enum):
    """What a data directory has lost."""

    VOTE = auto()  # The vote record, the sync mark or the identity. None of them holds a row.
    SEGMENT = auto()  # A file of the log that a check has read. A running node has applied its entries.
    LOG_END = auto()  # The newest entries of the log. Like SEGMENT, but no scrub repairs it.
    TABLE = auto()  # A table file or a manifest that a read or a check has found corrupt.
    STATE = auto()  # A file that a start needs. An older snapshot and the log may replace it.
    WRITES = auto()  # Acknowledged writes: the intact files are known not to have them all.


def remedy_for_damage(damage: Damage, root: str, *, has_peers: bool, node_options: Sequence[str] = ()) -> str:
    """Return the remedy for the current store, which is in `root`. `has_peers` means other voters.

    Its commands keep the writes that are still readable, except the last resort, which needs an argument.
    `node_options` are those that reach the running node, if they are known.
    """
    if has_peers:
        return _from_peers(damage, node_options)

    new_timeline = "--bootstrap", "--new-timeline"
    keep_all = admin_command("init-cluster", *new_timeline)
    if damage is Damage.VOTE:
        return f"{_restore_in_python(root)}to keep every row: {keep_all}"
    if damage in (Damage.SEGMENT, Damage.LOG_END):
        # The export comes first, because a snapshot stops the node if the open segment is corrupt.
        export = admin_command("export", "TABLE", "--output", "FILE")
        return (
            "if the store is stopped, start it: it recovers, or prints the next step; if it runs, first save "
            f"each table, from your application or with this command: {export}; then take a snapshot"
        )

    # The restore comes first, because the repository may reach further than this directory.
    steps = [_restore_with_own_log(root)]
    if damage is not Damage.WRITES:
        steps.append(f"otherwise, or if that is refused, rebuild it from its intact files: {keep_all}")
    go_back = admin_command("init-cluster", *new_timeline, "--snapshot", "ID")
    steps.append(
        "as a last resort, restore without --include-tail, and lose the writes that the backups lack, or "
        f"lose the writes after one of the snapshots in {root}/raft/snapshots: {go_back}"
    )
    return "; ".join(steps)


def leftover_log_error(root: str) -> RefusedByState:
    """Return the error for a bootstrap in a directory that has a log, but nothing to adopt."""
    set_aside = admin_command("rejoin", "--data-dir", root)
    return RefusedByState(
        f"{root} has a log, but no snapshot and no vote; an empty cluster would delete that log",
        remedy=f"{_restore_with_own_log(root)}; or set the log aside: {set_aside}",
    )


def _from_peers(damage: Damage, node_options: Sequence[str]) -> str:
    """Return the remedy for a member of a cluster, which repairs a table or a segment while it runs."""
    rejoin = f"to fetch all of this node's state from its cluster: {admin_command('rejoin')}"
    if damage not in (Damage.SEGMENT, Damage.TABLE):
        return rejoin

    repair = "keep this node and a peer with an intact copy running, so that the next scrub repairs the file"
    if node_options or not is_embedded():  # Only --admin starts a scrub, and few embedded stores have it.
        scrub = admin_command("verify-checksums", *(node_options or ("--admin", UNKNOWN_ADMIN)))
        repair += f"; to scrub now: {scrub}"
    return f"{repair}; if no node has an intact copy, restore a backup; only if the repair fails, {rejoin}"


def _restore_with_own_log(root: str) -> str:
    in_place = "--again", "--data-dir", root, "--include-tail", root
    restore = admin_command("restore", "--until", "latest", *in_place)
    return f"stop the store; if it has backups, restore them together with its own log: {restore}"


def _restore_in_python(root: str) -> str:
    """Return the step for an embedded store with a repository, which may lack the command line, or ""."""
    flags = current_flags()
    if not (flags.socket_dir and flags.repo):
        return ""

    repository = repository_in_python(flags.repo, flags.key_file)
    restore = f"restore({root!r}, until='latest', node_id={flags.node_id!r}, again=True)"
    return f"in Python, {repository}.{restore} loses any writes that the repository lacks; "
