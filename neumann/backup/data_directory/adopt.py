"""How a data directory becomes a member of a cluster, and how a new timeline begins.

A new cluster, an adopted backup, a restore and a joining node all end in `write_vote`. It writes the vote
last. An identity without a vote means nothing, so a crash before the vote leaves no member.

A new timeline leaves out many indexes. Clients may have seen entries that no archive has, and an index, which
is also a row's revision, must never be used twice. The new term is above all that were seen, and the first
frame continues the checksum of the timeline's history record.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from neumann.backup.data_directory import swap, tarball
from neumann.backup.replay.base_tables import copy_tables
from neumann.backup.replay.content import ContentSummary, read_content
from neumann.env.files import names_at_the_end, read_file, write_durable, write_new
from neumann.env.interfaces import Disk, Env
from neumann.errors import Corrupt, NotFound, RefusedByState, WrongHistory
from neumann.format import names, node_files
from neumann.format import restored as restored_format
from neumann.format.counts import row_count
from neumann.format.frame import HEADER_BYTES, decode_header
from neumann.format.history import History, HistoryRecord, Seen
from neumann.format.ids import ID_BYTES, VOTER, Configuration, Member, Timeline
from neumann.format.limits import AUTOMATIC_LEVEL_MAX, FEATURE_LEVEL, PAUSE_MAX_S
from neumann.format.manifest import Archiving, Manifest, layout_digest
from neumann.format.names import Paths
from neumann.format.node_files import Identity, Vote
from neumann.format.restored import Restored
from neumann.format.segment import SEGMENT_HEADER_BYTES
from neumann.format.special import Pause
from neumann.format.times import time_text
from neumann.remedy import admin_command
from neumann.storage.snapshot.log_base import create_log
from neumann.storage.snapshot.publish import list_published, publish
from neumann.storage.store.manifests import load_newest, write_manifest
from neumann.storage.wal.scan import used_bytes
from neumann.storage.wal.segment_file import End, scan_segment
from neumann.storage.wal.slots import TwoSlotFile

INDEX_JUMP = 10**9
INDEX_JUMP_PER_SECOND = 10**6
_SECOND_NS = 1_000_000_000


class SoleVoter(NamedTuple):
    """The only member at the start of a new timeline. Peers dial it at `address`."""

    node_id: str
    address: str
    segment_bytes: int


class Fork(NamedTuple):
    """How a new timeline leaves the old one.

    seen              the new timeline is above all of this, and not older, even if a clock is wrong
    index_jump        this many indexes stay unused; None: computed by `index_jump()`
    new_cluster_id    the history begins again, as that of another cluster
    start_paused      the new timeline takes no writes before resume-writes
    """

    reason: str
    seen: Seen = Seen()
    index_jump: int | None = None
    new_cluster_id: bytes | None = None
    start_paused: bool = False


class LocalSnapshot(NamedTuple):
    """A complete snapshot in a data directory, and the directory of its tables."""

    manifest: Manifest
    directory: str


class Adopted(NamedTuple):
    """The result. `manifest` is the snapshot that was adopted or restored, and `base` the first one of the
    new timeline. `record` is also stored in the directory."""

    manifest: Manifest
    base: Manifest
    content: ContentSummary
    aside_id: str
    record: Restored

    def __str__(self) -> str:
        return (
            f"adopted snapshot {self.manifest.point.index}, {row_count(self.content.rows)}, last write "
            f"{time_text(self.manifest.time_ns)}; later writes on these disks are not here"
        )


def adopt(
    env: Env, paths: Paths, voter: SoleVoter, fork: Fork, snapshot_id: str = "", unpacked: Paths | None = None
) -> Adopted:
    """Continue with the newest data of this directory, or with the named snapshot, as a new timeline.

    Data are what a backup or `rm -rf raft/*` leaves: a store/, published snapshots, or a flat copy of one in
    raft/snapshots/. The rest of raft/ and store/ goes to aside/, and only after the new state is complete and
    durable. NotFound if there are no such data, Corrupt as in `newest_data`. The caller holds the directory's
    lock. If there is a member's state, an operator has chosen to give it up for the named snapshot.

    With `unpacked`, the data are those of a tarball below the directory. All of it goes to aside/.
    """
    disk = env.disk
    assert snapshot_id or not has_member_state(disk, paths), "there is a member's state here"
    newest = newest_data(disk, paths, unpacked) if not snapshot_id else None
    wanted = newest.snapshot_id if newest is not None else snapshot_id
    matching = [data for data in find_data(disk, unpacked or paths) if data.manifest.snapshot_id == wanted]
    if not matching:
        raise NotFound(f"{paths.root} holds no complete snapshot {snapshot_id}")
    data = matching[0]
    fresh = swap.staging(paths)
    disk.remove_tree(fresh.root)
    copy_tables(disk, data.directory, fresh.store, data.manifest.tables, paths.root)
    also_aside = tarball.TOP_LEVEL if unpacked else ()
    return begin_timeline(env, paths, data.manifest, voter, fork, also_aside=also_aside)


def find_data(disk: Disk, paths: Paths) -> list[LocalSnapshot]:
    """Every complete snapshot in store/ and raft/snapshots/, newest first.

    WrongHistory if they are of different histories.
    """
    snapshots: list[LocalSnapshot] = []
    with contextlib.suppress(Corrupt):
        stored = load_newest(disk, paths.store)
        while stored is not None:
            snapshots.append(LocalSnapshot(stored, paths.store))
            stored = load_newest(disk, paths.store, below=stored.point.index)
    for published in list_published(disk, paths.snapshots):
        if published.complete and published.manifest is not None:
            snapshots.append(LocalSnapshot(published.manifest, published.path))
    _check_one_history(snapshots)
    return sorted(snapshots, key=lambda data: _age(data.manifest), reverse=True)


def newest_data(disk: Disk, paths: Paths, unpacked: Paths | None = None) -> Manifest | None:
    """The manifest that `adopt` would use, or None if there are no data.

    Corrupt if a newer snapshot is there but corrupt: only an operator may decide to go back to an older one.
    """
    source = unpacked or paths
    snapshots = find_data(disk, source)
    index = snapshots[0].manifest.point.index if snapshots else -1
    newer = [
        f"{source.store}/{n}"
        for n in disk.list(source.store)
        if (names.parse_manifest(n) or (-1,))[0] > index
    ]
    newer += [p.path for p in list_published(disk, source.snapshots) if not p.complete and p.index > index]
    if newer:
        remedy = "restore the missing files from a backup"
        if snapshots:
            options = "--data-dir", paths.root, "--snapshot", snapshots[0].manifest.snapshot_id
            remedy += f"; or go back: {admin_command('init-cluster', '--bootstrap', *options)}"
        raise Corrupt(f"{newer[-1]} is corrupt or incomplete", remedy=remedy)
    return snapshots[0].manifest if snapshots else None


def has_member_state(disk: Disk, paths: Paths) -> bool:
    """Whether there is a vote, or there was one: only a member's log continues past its newest snapshot.
    A new member gets its vote before its first entry. For a log without any snapshot, see `has_log`."""
    if disk.exists(paths.vote):
        return True
    segments = [(parsed[1], name) for name in disk.list(paths.wal) if (parsed := names.parse_segment(name))]
    if not segments and not disk.exists(paths.sync_mark):
        return False
    try:
        if not (snapshots := find_data(disk, paths)):
            return False
        index = snapshots[0].manifest.point.index
        with contextlib.suppress(FileNotFoundError):
            if node_files.decode_mark(read_file(disk, paths.sync_mark), paths.sync_mark)[1].index > index:
                return True
        return bool(segments) and _continues_after(disk, paths, *max(segments), index)
    except (Corrupt, WrongHistory):
        return True  # nothing shows that the snapshot has all of this log


def _continues_after(disk: Disk, paths: Paths, first_index: int, name: str, index: int) -> bool:
    """Whether the log that ends with this segment may have entries after `index`."""
    data = read_file(disk, path := f"{paths.wal}/{name}")
    if first_index > index:  # a crash may have torn the header of a new member's first segment
        return first_index > index + 1 or used_bytes(data) > SEGMENT_HEADER_BYTES
    scan = scan_segment(data, path, bodies=False, may_be_open=True)
    return scan.last.index > index or scan.end is End.BROKEN


def continue_alone(root: str, node_id: str) -> str:
    """The command that rebuilds a sole voter from its snapshot and its log. It needs no configuration."""
    options = "--data-dir", root, "--node-id", node_id
    return admin_command("init-cluster", "--bootstrap", "--new-timeline", *options)


def has_log(disk: Disk, paths: Paths) -> bool:
    """Whether raft/wal/ has an entry. An interrupted bootstrap leaves none, because the vote comes first."""
    for name in filter(names.parse_segment, disk.list(paths.wal)):
        with contextlib.suppress(Corrupt), contextlib.closing(disk.open(f"{paths.wal}/{name}")) as file:
            decode_header(file.pread(HEADER_BYTES, SEGMENT_HEADER_BYTES))
            return True
    return False


def leftover_log_error(root: str) -> RefusedByState:
    """The error for a bootstrap in a directory that has a log, but nothing to adopt."""
    restore = admin_command("restore", "--until", "latest", "--data-dir", root, "--include-tail", root)
    return RefusedByState(
        f"{root} has a log, but no snapshot and no vote; an empty cluster would delete that log",
        remedy=f"restore from a backup: {restore}; or set the log aside: "
        + admin_command("rejoin", "--data-dir", root),
    )


def _age(manifest: Manifest) -> tuple[int, int]:
    """Orders the snapshots of one timeline: by ancestry, then by index."""
    return len(manifest.history.records), manifest.point.index


def _check_one_history(snapshots: list[LocalSnapshot]) -> None:
    """Empty snapshots don't count: an interrupted start of a new cluster may have left one."""
    snapshots = [data for data in snapshots if data.manifest.point.index]
    if not snapshots:
        return
    newest = max(snapshots, key=lambda data: len(data.manifest.history.records))
    for data in snapshots:
        if not newest.manifest.history.descends_from(data.manifest.history):
            raise WrongHistory(
                f"{newest.directory} is of cluster {newest.manifest.history.cluster_id.hex()} timeline "
                f"{newest.manifest.history.timeline}, {data.directory} of cluster "
                f"{data.manifest.history.cluster_id.hex()} timeline {data.manifest.history.timeline}",
                remedy="move away the one that shall not come back",
            )


def begin_timeline(
    env: Env,
    paths: Paths,
    manifest: Manifest,
    voter: SoleVoter,
    fork: Fork,
    *,
    purpose: str = "adoption",
    fingerprint: bytes = b"",
    also_aside: Sequence[str] = (),
) -> Adopted:
    """The last steps of a restore: read each row, make a member on a new timeline, swap it in.

    The tables of `manifest` are in `swap.staging` already. `fingerprint` names what was restored; without
    one, the digest of the manifest's layout does. For `also_aside`, see `swap.swap_in`.
    """
    disk, fresh = env.disk, swap.staging(paths)
    content = read_content(disk, fresh.store, manifest)
    now_ns = env.clock.wall_ns()
    base = _stage_member(env, paths, manifest, voter, fork, now_ns)
    record = Restored(
        purpose,
        fingerprint or layout_digest(manifest),
        base.history.timeline,
        manifest.point.index,
        manifest.time_ns,
        base.point.index,
        content.rows,
        content.digest,
        now_ns,
    )
    write_new(disk, fresh.restored, restored_format.encode(record))
    disk.sync_dir(fresh.raft)
    aside_id = swap.swap_in(disk, paths, purpose, now_ns, also_aside)
    return Adopted(manifest, base, content, aside_id, record)


def begin_uncounted_timeline(
    env: Env, paths: Paths, manifest: Manifest, voter: SoleVoter, fork: Fork
) -> None:
    """`begin_timeline` for table files that are verified already. It decodes no row, and therefore writes no
    `raft/restored`, whose count and digest later checks rely on."""
    now_ns = env.clock.wall_ns()
    _stage_member(env, paths, manifest, voter, fork, now_ns)
    swap.swap_in(env.disk, paths, "restore", now_ns)


def _stage_member(
    env: Env, paths: Paths, manifest: Manifest, voter: SoleVoter, fork: Fork, now_ns: int
) -> Manifest:
    """Make `swap.staging` the only member of a new timeline, and return that timeline's first manifest."""
    storage_id = env.entropy.token(ID_BYTES)
    random64 = int.from_bytes(env.entropy.token(8), "big")
    member = Member(voter.node_id, storage_id, voter.address, VOTER)
    fork = fork._replace(seen=fork.seen | seen_on_disk(env.disk, paths))
    base = rebase(manifest, fork, member, now_ns=now_ns, random64=random64)
    fresh = swap.staging(paths)
    write_member(env.disk, fresh, base, voter.node_id, storage_id, voter.segment_bytes, base.point.term)
    return base


def seen_on_disk(disk: Disk, paths: Paths) -> Seen:
    """The highest timeline and index of the logs in a data directory and its aside/, by their names."""
    seen = Seen()
    for root in (paths, *(Paths(f"{paths.aside}/{old}") for old in disk.list(paths.aside))):
        with contextlib.suppress(OSError):  # a corrupt directory hinders no restore
            for timeline, index in filter(None, map(names.parse_segment, disk.list(root.wal))):
                seen |= Seen(timeline.counter, index)
    return seen


def rebase(manifest: Manifest, fork: Fork, member: Member, *, now_ns: int, random64: int) -> Manifest:
    """The base manifest of a new timeline with the rows of `manifest`; `member` is its only voter.

    `manifest.history` ends with the timeline that the restored point is on. The rest of the state:

    - An old pause ends. `start_paused` begins one that resume-writes ends. It is in no log entry, and a later
      recovery across this base needs none: until the pause ends, no leader makes a frame of client entries.
    - Archiving stays on if it was, with nothing of the new timeline archived yet. In a new cluster it is off.
    - Client sessions end: their replies may be of entries after the restored point, and no client follows to
      another timeline automatically.
    """
    old, cluster_id = manifest.history, fork.new_cluster_id
    number = max(old.timeline.counter, fork.seen.number)
    if manifest.ended is not None:  # to override the fencing, the timeline must outrank its successor
        number = max(number, manifest.ended.successor.counter)
    fork_index, fork_time_ns = manifest.point.index, manifest.time_ns
    state_ns = fork_time_ns or old.records[-1].time_ns  # the empty initial state has no time of its own
    jump = index_jump(state_ns, now_ns) if fork.index_jump is None else fork.index_jump
    record = HistoryRecord(
        Timeline(number + 1, random64) if cluster_id is None else Timeline(1, random64),
        old.timeline if cluster_id is None else None,
        fork_index,
        fork_time_ns,
        max(fork_index, fork.seen.index) + jump,
        max(fork.seen.term, manifest.point.term) + 1,
        max(now_ns, fork.seen.time_ns),
        fork.reason,
    )
    history = old.child(record) if cluster_id is None else History(cluster_id, (record,))
    pause_end_ns = now_ns + int(PAUSE_MAX_S) * _SECOND_NS
    archived = manifest.archiving.on and cluster_id is None
    return manifest._replace(
        history=history,
        point=history.base,
        configuration=Configuration((member,)),
        pause=Pause("wal-replay", pause_end_ns, fork.reason) if fork.start_paused else None,
        archiving=Archiving(True, history.base.index) if archived else Archiving(),
        compaction=None,
        sessions=(),
        ended=None,
    )


def index_jump(restored_time_ns: int, now_ns: int) -> int:
    """How many indexes a new timeline leaves out: more if its last restored entry is older."""
    return INDEX_JUMP + INDEX_JUMP_PER_SECOND * (max(0, now_ns - restored_time_ns) // _SECOND_NS)


def initial_level(peer_levels: Iterable[int]) -> int:
    """The feature level of a new cluster, given the highest one that each configured peer supports. A peer
    that is silent, or that reports no level, is given as 0."""
    return max(AUTOMATIC_LEVEL_MAX, min([FEATURE_LEVEL, *peer_levels]))


def empty_base(
    node_id: str,
    address: str,
    storage_id: bytes,
    now_ns: int,
    cluster_id: bytes,
    random64: int,
    block_bytes: int,
    feature_level: int = AUTOMATIC_LEVEL_MAX,
) -> Manifest:
    """The manifest of a new cluster: no rows, index 0, this node as the only voter. PURE."""
    first = HistoryRecord(Timeline(1, random64), None, 0, 0, 0, 0, now_ns, "bootstrap")
    history = History(cluster_id, (first,))
    return Manifest(
        history=history,
        point=history.base,
        time_ns=0,
        configuration=Configuration((Member(node_id, storage_id, address, VOTER),)),
        pause=None,
        archiving=Archiving(),
        tables=(),
        compaction=None,
        feature_level=feature_level,
        block_bytes=block_bytes,
    )


def write_member(
    disk: Disk,
    paths: Paths,
    manifest: Manifest,
    node_id: str,
    storage_id: bytes,
    segment_bytes: int,
    term: int,
) -> None:
    """Make this directory a member. Its store/ has the tables of the manifest, and it has no vote.

    Removes what an interrupted run has left in raft/, but of the published snapshots only the empty one (see
    `write_vote`). `term` goes into the vote, and the node campaigns in a higher one.
    """
    assert not disk.exists(paths.vote), "there is a member's state here already"
    with names_at_the_end(disk) as files:
        files.make_dirs(paths.store)
        files.make_dirs(paths.raft)
        files.remove_tree(paths.wal)
        for debris in (paths.identity, paths.sync_mark):
            if files.exists(debris):
                files.unlink(debris)
        write_manifest(files, paths.store, manifest)
        create_log(files, paths.raft, manifest, segment_bytes)
    write_vote(disk, paths, manifest, node_id, storage_id, term)


def write_vote(
    disk: Disk, paths: Paths, manifest: Manifest, node_id: str, storage_id: bytes, term: int
) -> None:
    """Publish the snapshot, write the identity, and last the vote.

    After `install.activate`, a joining node needs only this. An empty snapshot that is published here already
    has no owner: an interrupted start of a new cluster left it, maybe of another cluster.
    """
    history = manifest.history
    identity = Identity(history.cluster_id, history.timeline, node_id, storage_id)
    with names_at_the_end(disk) as files:
        files.remove_tree(f"{paths.snapshots}/{names.snapshot_name(0, 0)}")
        publish(files, paths, manifest)
        write_durable(files, paths.identity, node_files.encode_identity(identity))
        files.sync_dir(paths.root)  # an earlier try may have made the directories, and failed before this
    vote_file = TwoSlotFile(disk, paths.vote, node_files.encode_vote_slot, node_files.decode_vote)
    vote_file.create(Vote(term=term))
    disk.sync_dir(paths.raft)


def read_identity(disk: Disk, paths: Paths) -> Identity:
    """Whose directory this is. FileNotFoundError if it has no owner yet, Corrupt if the file is corrupt."""
    return node_files.decode_identity(read_file(disk, paths.identity), paths.identity)


def stored_node_id(disk: Disk, root: str) -> str:
    """The name of the node that owns this directory, or "" if it has no owner yet."""
    try:
        return read_identity(disk, Paths(root)).node_id
    except FileNotFoundError:
        return ""
