"""Reads every byte of a data directory and names what is damaged. Changes nothing.

It works beside a running server. As at a start, the sync mark decides how far the log is read: a batch above
it may be half written. After an orderly stop the log ends at the mark, and anything behind it is damage. The
server may drop a file meanwhile, and a truncation lowers the mark before it cuts: so what looks damaged is
read a second time. `Report.not_read` names what was not read.
"""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import NamedTuple

from neumann.env.doors import Disk
from neumann.env.files import read_file
from neumann.errors import Corrupt, FormatTooNew, NotFound
from neumann.format import history as history_format
from neumann.format import journal as journal_format
from neumann.format import manifest as manifest_format
from neumann.format import names, node_files
from neumann.format import restored as restored_format
from neumann.format import segment as segment_format
from neumann.format.ids import LogPoint, Timeline
from neumann.format.names import Paths
from neumann.format.node_files import SyncMark
from neumann.format.record import SLOT_BYTES, SLOT_COUNT
from neumann.snapshot.publish import list_published
from neumann.store.table_reader import Table
from neumann.wal.scan import scan, used_bytes
from neumann.wal.segment import Segment
from neumann.wal.verify import verify_segment

Advance = Callable[[int, int], None]

_REMEDY_MEMBER = (
    "neumann-admin rejoin on this node fetches a good copy from the cluster; "
    "a sole voter is brought back by neumann-admin wal-replay"
)
_BEHIND = "behind the end that an orderly stop left the log with"
_REMEDY_SLOTS = "the next start makes both slots equal; if neither is readable: neumann-admin rejoin"
_REMEDY_RESTORED = "it only keeps the same restore from being done twice: delete it"
_REMEDY_JOURNAL = "do again what was begun here: wal-replay, init-cluster or rejoin"
_REMEDY_NOTE = "delete it: the node writes it anew"
_REMEDY_HISTORY = "delete it: it is written anew before it is archived"
_KINDS = ("state", "log", "manifests", "tables", "snapshots")
_REMEDY_PUBLISHED = (
    "the running node links missing files again within a minute; a damaged copy: delete that directory"
)


class Damage(NamedTuple):
    """One damaged file or directory. `offset` and `first_index` say where, if that is known."""

    path: str
    message: str
    remedy: str
    offset: int | None = None
    first_index: int | None = None


@dataclass(slots=True)
class Scope:
    """How much was read of one kind of file."""

    files: int = 0
    entries: int = 0
    bytes: int = 0

    def add(self, size: int, entries: int = 0) -> None:
        """Count one more file."""
        self.files += 1
        self.entries += entries
        self.bytes += size


@dataclass(slots=True)
class Report:
    """What was read, by kind of file; what is damaged; and what was not read."""

    data_dir: str
    scopes: dict[str, Scope] = field(default_factory=lambda: {kind: Scope() for kind in _KINDS})
    damage: list[Damage] = field(default_factory=list)
    not_read: list[str] = field(default_factory=list)
    advance: Advance | None = None
    expected_bytes: int = 0

    @contextmanager
    def checking(self, path: str, remedy: str) -> Iterator[None]:
        """Around the check of one file: an error becomes Damage, a missing file was dropped meanwhile."""
        try:
            yield
        except FileNotFoundError:
            return
        except (Corrupt, FormatTooNew) as error:
            offset, first = (error.detail.get(name) for name in ("offset", "first_index"))
            self.damage.append(
                Damage(
                    path,
                    error.message,
                    error.remedy or remedy,
                    offset if isinstance(offset, int) else None,
                    first if isinstance(first, int) else None,
                )
            )
        finally:
            if self.advance is not None:
                self.advance(sum(scope.bytes for scope in self.scopes.values()), self.expected_bytes)


def verify_directory(disk: Disk, root: str, advance: Advance | None = None) -> Report:
    """Read all of a data directory but aside/. NotFound if it holds no state. `advance` gets bytes."""
    paths = Paths(root)
    if not (disk.exists(paths.raft) or disk.exists(paths.store)):
        raise NotFound(f"{root} holds no state of a node", remedy="name the node's --data-dir")
    first = _read_all(disk, paths, advance)
    if not first.damage:
        return first
    second = _read_all(disk, paths, advance)
    lasting = {damage.path for damage in first.damage}
    second.damage = [damage for damage in second.damage if damage.path in lasting]
    return second


def _read_all(disk: Disk, paths: Paths, advance: Advance | None) -> Report:
    report = Report(paths.root, advance=advance)
    for directory in (paths.wal, paths.store):
        report.expected_bytes += sum(_stat(disk, f"{directory}/{name}")[0] for name in disk.list(directory))
    mark = _verify_node_files(disk, paths, report)
    _verify_log(disk, paths, mark, report)
    _verify_store(disk, paths, report)
    _verify_published(disk, paths, report)
    _note_unread(disk, paths, report)
    return report


def _verify_node_files(disk: Disk, paths: Paths, report: Report) -> SyncMark | None:
    """The files beside the log. Returns the sync mark, if there is one."""
    scope, mark = report.scopes["state"], None
    histories = [f"{paths.raft}/{name}" for name in disk.list(paths.raft) if names.parse_history(name)]
    for path, decode, remedy in (
        (paths.identity, node_files.decode_identity, _REMEDY_MEMBER),
        (paths.restored, restored_format.decode, _REMEDY_RESTORED),
        (paths.diverged, node_files.decode_diverged, _REMEDY_MEMBER),
        (paths.journal, journal_format.decode, _REMEDY_JOURNAL),
        (paths.archived, node_files.decode_note, _REMEDY_NOTE),
        (f"{paths.raft}/pair", node_files.decode_note, _REMEDY_NOTE),
        (f"{paths.store}/pair", node_files.decode_note, _REMEDY_NOTE),
        *((path, history_format.decode, _REMEDY_HISTORY) for path in histories),
    ):
        with report.checking(path, remedy):
            data = read_file(disk, path)
            decode(data, path)
            scope.add(len(data))
    for path, decode_slot in (
        (paths.vote, node_files.decode_vote_slot),
        (paths.sync_mark, node_files.decode_mark_slot),
    ):
        with report.checking(path, _REMEDY_SLOTS):
            data = read_file(disk, path)
            if path == paths.sync_mark:
                mark = node_files.decode_mark(data, path)[1]
            for slot in range(SLOT_COUNT):
                decode_slot(data, slot, path)
            if len(data) != SLOT_COUNT * SLOT_BYTES:
                raise Corrupt(f"{path}: {len(data) - SLOT_COUNT * SLOT_BYTES} bytes follow its slots")
            scope.add(len(data))
    return mark


def _verify_log(disk: Disk, paths: Paths, mark: SyncMark | None, report: Report) -> None:
    ends: dict[Timeline, LogPoint] = {}
    for name in disk.list(paths.wal):
        path, parsed = f"{paths.wal}/{name}", names.parse_segment(name)
        if parsed is None:
            continue
        timeline, first_index = parsed
        with report.checking(path, _REMEDY_MEMBER):
            if mark is not None and first_index > mark.segment_first:
                if not mark.clean:
                    report.not_read.append(f"{path}: behind entry {mark.index}, which the sync mark names")
                    continue
                raise Corrupt(f"{path}: {_BEHIND}", detail={"first_index": first_index})
            if mark is not None and first_index == mark.segment_first:
                previous, end, size = _read_open(disk, path, mark, report)
            else:
                summary = verify_segment(disk, path)
                previous, end, size = summary.header.previous, summary.end, summary.bytes
                if mark is not None and not summary.sealed:
                    raise Corrupt(
                        f"{path}: it ends at entry {end.index} without its seal",
                        detail={"offset": size, "first_index": end.index + 1},
                    )
            report.scopes["log"].add(size, end.index - first_index + 1)
            before = ends.get(timeline)
            ends[timeline] = end
            if before is not None and previous != before:
                raise Corrupt(
                    f"{path}: continues entry {previous.index}, and the log before it ends at {before.index}",
                    detail={"first_index": before.index + 1},
                )
    if mark is not None and max((end.index for end in ends.values()), default=0) < mark.index:
        what = f"{paths.wal}: the log ends before entry {mark.index}, which the sync mark says was durable"
        report.damage.append(Damage(paths.wal, what, _REMEDY_MEMBER, None, mark.index))


def _read_open(disk: Disk, path: str, mark: SyncMark, report: Report) -> tuple[LogPoint, LogPoint, int]:
    """Read the open segment up to the sync mark: (end of the log before it, the mark's point, bytes)."""
    data = read_file(disk, path)
    header = segment_format.decode_header(data, path)
    found = scan(data[: mark.offset], Segment(path, header.previous))
    if found.segment.end_bytes != mark.offset:
        first = found.segment.last_index + 1
        raise Corrupt(
            f"{path}: {found.why}; entries {first}..{mark.index} were durable",
            detail={"offset": found.segment.end_bytes, "first_index": first},
        )
    end = found.segment.point(len(found.headers))
    place: dict[str, object] = {"offset": mark.offset, "first_index": mark.index + 1}
    if end != LogPoint(mark.index, mark.term, mark.chain):
        raise Corrupt(f"{path}: has another frame than the sync mark names, entry {mark.index}", detail=place)
    behind = used_bytes(data) - mark.offset
    if behind > 0 and mark.clean:
        raise Corrupt(f"{path}, offset {mark.offset}: something lies {_BEHIND}", detail=place)
    if behind > 0:
        what = f"{behind} bytes behind entry {mark.index}, which the sync mark names"
        report.not_read.append(f"{path}: {what}")
    return header.previous, end, mark.offset


def _verify_store(disk: Disk, paths: Paths, report: Report) -> None:
    for name in disk.list(paths.store):
        path = f"{paths.store}/{name}"
        with report.checking(path, _REMEDY_MEMBER):
            if names.parse_table(name):
                _verify_table(disk, path, report)
            elif names.parse_manifest(name):
                data = read_file(disk, path)
                for ref in manifest_format.decode(data, path).tables:
                    if not disk.exists(f"{paths.store}/{names.table_name(ref.digest)}") and disk.exists(path):
                        raise Corrupt(f"{path}: its table {ref.name} is missing")
                report.scopes["manifests"].add(len(data))


def _verify_table(disk: Disk, path: str, report: Report) -> None:
    """Every byte of a table, and that its name has its digest."""
    table = Table(disk, path, None)
    table.verify()
    if names.table_name(table.ref.digest) != posixpath.basename(path):
        raise Corrupt(f"{path}: holds another table, {table.ref.name}")
    report.scopes["tables"].add(table.file_bytes, table.ref.rows)


def _verify_published(disk: Disk, paths: Paths, report: Report) -> None:
    """The published snapshots. Their tables are mostly links to those in store/, which were read there."""
    read = {_stat(disk, f"{paths.store}/{name}")[1] for name in disk.list(paths.store)}
    for published in list_published(disk, paths.snapshots):
        if not published.complete and disk.exists(published.path):
            what = f"{published.path}: {published.damage}"
            is_unread = published.manifest is None
            path = f"{published.path}/{names.MANIFEST}" if is_unread else published.path
            report.damage.append(Damage(path, what, _REMEDY_PUBLISHED))
            continue
        report.scopes["snapshots"].add(published.bytes)
        for name in disk.list(published.path):
            path = f"{published.path}/{name}"
            if names.parse_table(name) and (inode := _stat(disk, path)[1]) not in read:
                read.add(inode)
                with report.checking(path, _REMEDY_PUBLISHED):
                    _verify_table(disk, path, report)


def _note_unread(disk: Disk, paths: Paths, report: Report) -> None:
    """What a restore or a person set aside, and files of an unknown kind."""
    if set_aside := disk.list(paths.aside):
        report.not_read.append(f"{paths.aside}: {len(set_aside)} states that were set aside")
    for directory in (paths.wal, paths.store):
        for name in disk.list(directory):
            is_known = (
                names.parse_segment(name)
                if directory == paths.wal
                else names.parse_manifest(name) or names.parse_table(name)
            )
            if not is_known and name != "pair":  # store/pair.py
                report.not_read.append(f"{directory}/{name}: no file of that directory")


def _stat(disk: Disk, path: str) -> tuple[int, int]:
    """(bytes, inode); zeros for a file that has gone away."""
    try:
        found = disk.stat(path)
    except FileNotFoundError:
        return 0, 0
    return found.size_bytes, found.inode
