"""Reads the state of a data directory without opening its replica, for the start decision (decision.py).

`look` tells three kinds of directory apart:

- A member's directory. It *has a vote*: normally the vote record, the file with its Raft term and vote.
- One with *data*: a snapshot without a vote, such as an unpacked backup.
- One with neither. It may still have log files, or an earlier state in aside/.
"""

import contextlib
from collections.abc import Sequence

from neumann.backup.archive.catalog import Catalog, log_end
from neumann.backup.archive.writes import EntrySpan, Writes, writes_in
from neumann.backup.data_directory import adopt
from neumann.backup.data_directory.adopt import read_identity
from neumann.backup.data_directory.damage import Damage, remedy_for_damage
from neumann.env import Disk
from neumann.env.files import read_file
from neumann.errors import Corrupt, NeumannError
from neumann.format import history as history_format
from neumann.format import names, node_files
from neumann.format.history import History
from neumann.format.ids import Configuration
from neumann.format.manifest import Manifest, layout_digest
from neumann.format.names import Paths
from neumann.node.discovery.states import Data, DiskState, GivenUp
from neumann.storage.store.manifests import load_newest
from neumann.storage.wal import TwoSlotFile
from neumann.storage.wal.segment_file import configurations_of

START_THE_NODE = "start or restart the node: it recovers, or prints the command that it needs"


def look(disk: Disk, paths: Paths, node_id: str = "", address: str = "") -> DiskState:
    """Read what `decide` needs to know about a data directory. This may read whole segments of the log.

    `node_id` is used only if the directory's identity can't be read. `address` is the node's advertised
    address; without it, a move is not detected.
    """
    foreign = tuple(filter(names.is_foreign, disk.list(paths.root)))
    journal = disk.exists(paths.journal)
    if adopt.has_member_state(disk, paths):
        member = _read_member(disk, paths, node_id, address)._replace(
            journal=journal,
            foreign=foreign,
            unreadable=_why_unreadable(disk, paths),
            diverged=_read_divergence(disk, paths),
            data_dir=paths.root,
        )
        return member if member.can_vote else member._replace(end=log_end(disk, paths))

    manifest = adopt.newest_data(disk, paths)
    if manifest is None or not manifest.point.index:  # Index 0 is left by an interrupted formation.
        given_up = _find_given_up(disk, paths)
        log_alone = adopt.has_log(disk, paths)
        state = DiskState(journal, foreign, given_up=given_up, data_dir=paths.root, log_alone=log_alone)
        has_aside = any(disk.list(f"{paths.aside}/{name}") for name in disk.list(paths.aside))
        return state._replace(is_empty=not (journal or foreign or log_alone or has_aside))

    history = manifest.history
    point = manifest.point
    data = Data(history.timeline, point.index, layout_digest(manifest), manifest.time_ns)
    end = point.term, point.index
    state = DiskState(journal, foreign, history=history, data=data, end=end, data_dir=paths.root)
    return state._replace(is_data_of_cluster=len(manifest.configuration.members) > 1)


def remedy_from_files(disk: Disk, paths: Paths, damage: Damage, node_options: Sequence[str] = ()) -> str:
    """Return the remedy for this kind of store. If its files do not tell which, its start chooses."""
    with contextlib.suppress(NeumannError, OSError):
        on_disk = look(disk, paths)
        has_peers = bool(on_disk.other_voters)
        lacks_manifest = on_disk.has_member_state and not (has_peers or on_disk.sole_voter)
        if not (on_disk.unreadable or lacks_manifest):
            return remedy_for_damage(damage, paths.root, has_peers=has_peers, node_options=node_options)
    return START_THE_NODE


def _read_member(disk: Disk, paths: Paths, node_id: str, address: str) -> DiskState:
    """Read the state of a node with a vote from its newest manifest, or else from its identity alone."""
    manifest = _newest_manifest(disk, paths)
    if manifest is None:
        identity = read_identity(disk, paths)
        placeholder = history_format.HistoryRecord(
            identity.timeline,
            parent=None,
            fork_index=0,
            fork_time_ns=0,
            base_index=0,
            base_term=0,
            time_ns=0,
            reason="unknown",
        )
        return DiskState(has_member_state=True, history=History(identity.cluster_id, (placeholder,)))

    with contextlib.suppress(NeumannError, FileNotFoundError):  # `_why_unreadable` reports that
        node_id = read_identity(disk, paths).node_id
    newest = _newest_configuration(disk, paths, manifest, node_id, address)
    state = DiskState(
        has_member_state=True,
        sole_voter=newest.voters == (node_id,),
        other_voters=tuple(voter for voter in newest.voters if voter != node_id),
        history=manifest.history,
        members_index=manifest.point.index,
        feature_level=manifest.feature_level,
    )

    member = newest.member(node_id)
    if member is None or address in ("", member.address) or len(newest.members) == 1:
        return state
    return state._replace(moved=f"from {member.address} to {address}")


def _newest_manifest(disk: Disk, paths: Paths) -> Manifest | None:
    """Return the store's newest manifest, or None if the directory has no usable one.

    If the newest is corrupt, a published copy replaces it, as when the replica is opened, because an older
    manifest may not know the other members. Without such a copy, an older manifest is returned after all.
    """
    manifest = None
    with contextlib.suppress(NeumannError):
        manifest = load_newest(disk, paths.store)
    newest = max((names.parse_manifest(name) or (0, 0) for name in disk.list(paths.store)), default=(0, 0))
    if manifest is not None and (manifest.point.index, manifest.point.term) >= newest:
        return manifest

    timeline = None
    with contextlib.suppress(NeumannError, FileNotFoundError):  # `_why_unreadable` reports that
        timeline = read_identity(disk, paths).timeline
    with contextlib.suppress(NeumannError, FileNotFoundError):
        manifests = [data.manifest for data in adopt.find_data(disk, paths)]
        return next((one for one in manifests if timeline in (None, one.history.timeline)), manifest)
    return manifest


def _newest_configuration(
    disk: Disk, paths: Paths, manifest: Manifest, node_id: str, address: str
) -> Configuration:
    """Return the manifest's configuration, or the newest one in the log if that may matter.

    The log is read unless the manifest has several voters, and has this node at `address`. A cluster of three
    begins with one voter, and its first manifest can be the only one for a long time. And a member that has
    moved begins with a manifest that has its old address.
    """
    newest = manifest.configuration
    member = newest.member(node_id)
    if len(newest.voters) > 1 and member is not None and address == member.address:
        return newest

    for path in _segments_after(disk, paths, manifest):
        with contextlib.suppress(Corrupt):  # opening the log will report the corruption
            for configuration in configurations_of(read_file(disk, path), path):
                newest = configuration
    return newest


def _segments_after(disk: Disk, paths: Paths, manifest: Manifest) -> list[str]:
    """Return the paths of the segments that may have entries after the manifest's index, in order."""
    segments = []
    for name in disk.list(paths.wal):
        parsed = names.parse_segment(name)
        if parsed and parsed.timeline == manifest.history.timeline:
            segments.append((name, parsed.first_index))

    # The manifest covers a segment if the next one begins no later than the entry after the manifest.
    covered = sum(first_index <= manifest.point.index + 1 for _, first_index in segments[1:])
    return [f"{paths.wal}/{name}" for name, _ in segments[covered:]]


def _why_unreadable(disk: Disk, paths: Paths) -> str:
    """Return why the vote record, the sync mark or the identity can't be read, or "" if all of them can."""
    try:
        TwoSlotFile(disk, paths.vote, node_files.encode_vote_slot, node_files.decode_vote).read()
        TwoSlotFile(disk, paths.sync_mark, node_files.encode_mark_slot, node_files.decode_mark).read()
        read_identity(disk, paths)
    except FileNotFoundError:
        return f"{paths.identity} is missing"
    except Corrupt as error:
        return error.message
    return ""


def _read_divergence(disk: Disk, paths: Paths) -> str:
    """Return the note of an earlier run that found this replica to differ from the others, or "".

    With this note the node neither serves nor votes (R5 in docs/internals/architecture.md).
    A note that can't be read counts too.
    """
    if not disk.exists(paths.diverged):
        return ""
    try:
        return node_files.decode_diverged(read_file(disk, paths.diverged), paths.diverged).text
    except Corrupt as error:
        return f"its note can't be read: {error.message}"


def _find_given_up(disk: Disk, paths: Paths) -> GivenUp | None:
    """Return the newest readable state in aside/ that has a snapshot after index 0 or a write, if any."""
    for aside_id in reversed(disk.list(paths.aside)):
        aside = Paths(f"{paths.aside}/{aside_id}")
        with contextlib.suppress(NeumannError):
            manifest = load_newest(disk, aside.store)
            if manifest is not None and (manifest.point.index or _has_writes(disk, aside, manifest)):
                return GivenUp(aside_id, manifest.history, log_end(disk, aside))
    return None


def _has_writes(disk: Disk, paths: Paths, manifest: Manifest) -> bool:
    """Return whether the log of this directory has a write on the manifest's timeline."""
    # Until its first snapshot, a member has all its rows in the log. An interrupted formation has none.
    log = Catalog(disk, paths.wal)
    return writes_in(log, EntrySpan(manifest.history.timeline), counts_expiry=True) is Writes.SOME
