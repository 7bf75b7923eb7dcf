"""Reads every acknowledged row of a store from its files, and changes nothing in its directory.

The log is checked as at a start, and the entries after the newest snapshot are applied in memory. That is
right only for a node that is the sole voter. With more voters, its log may end in entries that were never
committed, or lack some that were.

No lock is taken, because that would write to the directory and could keep the application from starting. So
the node may be running. A sole voter only appends to its log and deletes whole files, so a read gets a prefix
of the log that has every write which was acknowledged before the read began. Table files stay readable,
because they are open. If the node deletes a file before it is opened, the read starts again.
"""

import posixpath
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

from neumann.backup.data_directory.adopt import has_member_state, stored_node_id
from neumann.backup.data_directory.damage import Damage
from neumann.config import StoreConfig
from neumann.env.files import read_file
from neumann.env.interfaces import Disk
from neumann.errors import Corrupt, Unavailable
from neumann.format import frame as frame_format
from neumann.format import names, node_files
from neumann.format import special as special_format
from neumann.format.admin_replies import StatsReply
from neumann.format.command import decode_body
from neumann.format.frame import Frame, Kind
from neumann.format.manifest import Manifest
from neumann.format.names import Paths
from neumann.format.times import time_text
from neumann.node.discovery.local_disk import remedy_from_files
from neumann.storage.machine.apply import Rows, apply_data
from neumann.storage.machine.state import MachineState, apply_special
from neumann.storage.snapshot.publish import table_path
from neumann.storage.store.cache import BlockCache
from neumann.storage.store.manifests import load_newest
from neumann.storage.store.table_reader import Table
from neumann.storage.store.view import View, scan_range
from neumann.storage.wal import Expected, LogFiles, TwoSlotFile
from neumann.storage.wal.discover import SegmentChain, list_segments
from neumann.storage.wal.recover import examine

_ATTEMPTS = 20


class StoreFiles(NamedTuple):
    """One state of a store, as read from the data directory `root`.

    Attributes:
        view: The rows at the end of the log.
        manifest: Describes that point, and lists the table files of the snapshot.
        snapshot_index: The index of the snapshot to which the log was applied.
        store_bytes: The size of that snapshot's table files.
        wal_bytes: The size of the log's files.
    """

    root: str
    view: View
    manifest: Manifest
    snapshot_index: int
    store_bytes: int
    wal_bytes: int

    def count(self, table: str, prefix: str = "") -> int:
        """Count the rows of a table whose keys begin with `prefix`, by reading them all."""
        return self.view.count(*scan_range(table, "", "", prefix))

    def stats(self) -> StatsReply:
        """Return the figures that a node reports at GET /admin/stats."""
        manifest = self.manifest
        return {
            "total_entries": self.view.count(),
            "index": manifest.point.index,
            "time": time_text(manifest.time_ns) if manifest.time_ns else None,
            "content_digest": self.view.content_digest().hex(),
            "last_log_index": manifest.point.index,
            "snapshot_index": self.snapshot_index,
            "tables": len(manifest.tables),
            "store_bytes": self.store_bytes,
            "wal_bytes": self.wal_bytes,
            "node_id": manifest.configuration.voters[0],
        }


class OnlySnapshot(NamedTuple):
    """The log does not tell which writes were acknowledged, so at most a snapshot can be read."""

    reason: str


def read_store_files(disk: Disk, root: str) -> StoreFiles | OnlySnapshot:
    """Return the rows that the store in `root` serves or would serve, or the reason why they are unknown.

    Raises Corrupt if an acknowledged write is unreadable, and Unavailable if a running node overtakes every
    attempt.
    """
    paths = Paths(root)
    for _ in range(_ATTEMPTS):
        names_before = _file_names(disk, paths)
        try:
            return _read_once(disk, paths)
        except (Corrupt, FileNotFoundError) as error:
            # A file that a running node has deleted looks like corruption.
            if _file_names(disk, paths) == names_before:
                raise
            problem = error.message if isinstance(error, Corrupt) else str(error)

    raise Unavailable(
        f"the files in {root} changed during each of {_ATTEMPTS} reads, the last of which found: {problem}",
        remedy="try again; or open the store with shared=True, so that its node serves this command",
    )


@contextmanager
def advising_on_damage(disk: Disk, paths: Paths) -> Iterator[None]:
    """Add the remedy to any corruption that the block finds in the files of this store."""
    try:
        yield
    except Corrupt as error:
        is_table = names.parse_table(posixpath.basename(str(error.detail.get("path"))))
        remedy = remedy_from_files(disk, paths, Damage.TABLE if is_table else Damage.SEGMENT)
        older_rows = f"to only read older rows, pass --snapshot with a directory in {paths.snapshots}"
        error.remedy = error.remedy or f"{older_rows}; {remedy}"
        raise


def _file_names(disk: Disk, paths: Paths) -> set[str]:
    """Return the names of the segments, manifests and table files."""
    return {*disk.list(paths.wal), *disk.list(paths.store)}


def _read_once(disk: Disk, paths: Paths) -> StoreFiles | OnlySnapshot:
    if disk.exists(paths.journal):
        return OnlySnapshot("a restore into it was interrupted")
    manifest = load_newest(disk, paths.store) if has_member_state(disk, paths) else None
    if manifest is None:
        return OnlySnapshot("it is not the complete directory of a node")

    needs_cluster = OnlySnapshot("only its cluster knows which later writes were acknowledged")
    try:
        store = _apply_log(disk, paths, manifest)
    except Corrupt:
        if len(manifest.configuration.voters) > 1:
            return needs_cluster
        raise

    # The log can change the membership, so the voters at its end decide.
    is_sole_voter = store.manifest.configuration.voters == (stored_node_id(disk, paths.root),)
    return store if is_sole_voter else needs_cluster


def _apply_log(disk: Disk, paths: Paths, manifest: Manifest) -> StoreFiles:
    """Apply the log after the snapshot `manifest` in memory, and return the resulting state."""
    cache = BlockCache(StoreConfig().cache_bytes_max)
    tables = [Table(disk, table_path(disk, paths.store, ref.digest), ref, cache) for ref in manifest.tables]
    snapshot = View({}, (), tables)

    state = MachineState.from_manifest(manifest)
    rows: Rows = {}  # The rows that were written after the snapshot.
    for frame in _frames_after(disk, _checked_log(disk, paths, manifest), manifest.point.index):
        if frame.header.kind is Kind.DATA:
            apply_data(state, frame.header, decode_body(frame.body), rows, snapshot.get)
        else:
            special = special_format.decode(frame)
            if isinstance(special, special_format.Marker):
                special_format.check_level(special.feature_level, paths.wal)
            apply_special(state, frame.header, special)

    return StoreFiles(
        paths.root,
        View(rows, (), tables),
        state.manifest(manifest, manifest.tables),
        snapshot_index=manifest.point.index,
        store_bytes=sum(table.file_bytes for table in tables),
        wal_bytes=_log_bytes(disk, paths),
    )


def _checked_log(disk: Disk, paths: Paths, manifest: Manifest) -> SegmentChain:
    """Return the segments of the log, after checking them against the sync mark and the snapshot."""
    _, mark = TwoSlotFile(disk, paths.sync_mark, node_files.encode_mark_slot, node_files.decode_mark).read()
    files = LogFiles(disk, paths.wal, manifest.history.cluster_id, manifest.history.timeline)
    segments, _ = list_segments(files)
    chain, _ = examine(files, segments, Expected(mark, manifest.point))
    return chain


def _frames_after(disk: Disk, chain: SegmentChain, index: int) -> Iterator[Frame]:
    """Yield the frames that follow the entry `index`."""
    # Applying takes long, so read all segments first, before a running node deletes them.
    runs = []
    for segment in chain.segments:
        offset = segment.offset(segment.count_through(index))
        if offset < segment.end_bytes:
            runs.append(read_file(disk, segment.path)[offset : segment.end_bytes])

    for run in runs:
        yield from frame_format.decode_run(run)


def _log_bytes(disk: Disk, paths: Paths) -> int:
    total = 0
    for name in disk.list(paths.wal):
        with suppress(FileNotFoundError):  # A running node has dropped this segment.
            total += disk.stat(f"{paths.wal}/{name}").size_bytes
    return total
