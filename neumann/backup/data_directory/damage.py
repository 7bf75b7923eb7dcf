"""Chooses the remedy for a data directory with corrupt or missing files.

The code that finds the damage only reports it, because it does not know whether the store has peers. A start,
a failed read, the scrub and `verify-checksums` all ask here. tests/test_tidy.py checks that.
"""

from enum import Enum, auto

from neumann.remedy import admin_command, current_flags, repository_in_python


class Damage(Enum):
    """What a data directory has lost."""

    VOTE = auto()  # The vote record, the sync mark or the identity. None of them holds a row.
    SEGMENT = auto()  # A file of the log that a check has read. A running node has applied its entries.
    STATE = auto()  # A file that a read or a start needs. An older snapshot and the log may replace it.
    WRITES = auto()  # Acknowledged writes: the intact files are known not to have them all.


def remedy_for_damage(damage: Damage, root: str, *, has_peers: bool) -> str:
    """Return the remedy for the current store, which is in `root`. `has_peers` means other voters.

    Its commands keep the writes that are still readable, except the last resort, which needs an argument.
    """
    if has_peers:
        return f"to fetch all of this node's state from its cluster: {admin_command('rejoin')}"

    new_timeline = "--bootstrap", "--new-timeline"
    keep_all = admin_command("init-cluster", *new_timeline)
    if damage is Damage.VOTE:
        return f"{_restore_in_python(root)}to keep every row: {keep_all}"
    if damage is Damage.SEGMENT:
        # The export comes first, because a snapshot stops the node if the open segment is corrupt.
        return (
            "if the store is stopped, start it: it recovers, or prints the next step; if it runs, first save "
            f"each table: {admin_command('export', 'TABLE', '--output', 'FILE')}; then take a snapshot"
        )

    # The restore comes first, because the repository may reach further than this directory.
    restore = admin_command("restore", "--until", "latest", "--again", "--include-tail", root)
    steps = [f"stop the store; if it has backups, restore them together with its own log: {restore}"]
    if damage is Damage.STATE:
        steps.append(f"otherwise, or if that is refused, rebuild it from its intact files: {keep_all}")
    go_back = admin_command("init-cluster", *new_timeline, "--snapshot", "ID")
    steps.append(
        "as a last resort, restore without --include-tail, and lose the writes that the backups lack, or "
        f"lose the writes after one of the snapshots in {root}/raft/snapshots: {go_back}"
    )
    return "; ".join(steps)


def _restore_in_python(root: str) -> str:
    """Return the step for an embedded store with a repository, which may lack the command line, or ""."""
    flags = current_flags()
    if not (flags.socket_dir and flags.repo):
        return ""

    repository = repository_in_python(flags.repo, flags.key_file)
    restore = f"restore({root!r}, until='latest', node_id={flags.node_id!r}, again=True)"
    return f"in Python, {repository}.{restore} loses any writes that the repository lacks; "
