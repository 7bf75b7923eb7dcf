"""`wal-push`: copies one segment or history file into an archive, safely.

The rules. Every byte of a file is checked before it leaves. In the archive the file gets its name only when
it is whole, read back and durable, and it never replaces another file (backends/base.py). If the
archive already has the same bytes, that is a success, and they are made durable once more. If it has only the
beginning of them, as a killed `cp` leaves it, they are replaced. Other bytes are refused, and stay as they
are. So a push that was killed at any moment can simply be repeated, and two at once do no harm.

An archive begins with a history file, and takes a segment only if it has the history of the segment's
timeline. That file marks an archive: an unmounted directory or an empty bucket has none, and another
cluster's archive has another one. The first timeline of a cluster begins its archive automatically, in a
place that has no files of an archive. For a later timeline, a person does it, with `create`. One error
remains undetected: a directory that was not mounted when the cluster began.

The model is PostgreSQL's basic_archive (reference: backup.sgml, contrib/basic_archive).
"""

from __future__ import annotations

import contextlib
import posixpath
from shlex import quote
from typing import NamedTuple

from neumann.backends.base import Backend
from neumann.backends.router import Backends
from neumann.env.doors import Files
from neumann.env.files import FULL, read_file
from neumann.errors import (
    BadInput,
    Corrupt,
    DiskFull,
    FormatTooNew,
    NeumannError,
    NotFound,
    RefusedByState,
    Unavailable,
    WrongHistory,
)
from neumann.format import history as history_format
from neumann.format import names
from neumann.format import segment as segment_format
from neumann.format.history import History
from neumann.format.ids import Timeline
from neumann.format.segment import SEGMENT_HEADER_BYTES
from neumann.snapshot.segment_file import End, scan_segment, whole_frames


class PushResult(NamedTuple):
    """`did`: "copied"; "there" if the archive had the same bytes; "replaced" if it had a part of them."""

    name: str
    bytes: int
    did: str


class _File(NamedTuple):
    """A checked file that is to be archived. `history` is None for a segment. `stamp` is the path of the
    history file of its timeline on this node, or "" if there is none."""

    path: str
    name: str
    data: bytes
    cluster_id: bytes
    timeline: Timeline
    history: History | None
    stamp: str = ""


def push(source: Files, path: str, target: Backend, *, create: bool = False) -> PushResult:
    """Archive the file at `path`, which is absolute. When this returns, `target` has the file, durably.

    `create`: an archive may begin there.
    BadInput, Corrupt, RefusedByState: the file can't be archived. RefusedByState: the place is no archive, or
    has other bytes under that name. WrongHistory: it is another cluster's archive. Unavailable: the copy
    failed and has not got the name; try again.
    """
    return _archive(_read(source, path), target, create)


def push_to(
    backends: Backends, path: str, location: str, key_file: str = "", *, create: bool, begin: bool
) -> PushResult:
    """`push` to a location. With `begin` or `create`, a missing directory is created if the file may start an
    archive."""
    is_history = names.parse_history(posixpath.basename(path)) is not None
    target = backends.archive(location, key_file, is_new=is_history)
    if (begin or create) and target.capabilities.directories and not target.exists(""):
        file = _read(backends.disk, path)
        if file.history is None or not (create or len(file.history.records) == 1):
            raise _unstamped(location, file)
        target.make_directory()
    target.probe(repair=True)
    if key_file:  # the repository exists, and only neumann creates directories in it
        target.make_directory()
    return push(backends.disk, path, target, create=create)


def push_bytes(name: str, data: bytes, target: Backend) -> PushResult:
    """The same for bytes that are in no file here."""
    return _archive(_examine(name, data, name), target, False)


def _archive(file: _File, target: Backend, create: bool) -> PushResult:
    if create and file.history is None:
        raise BadInput(f"{file.name} begins no archive", remedy="--create goes with a .history file")
    try:
        if file.history is not None or not _has_history(target, file):
            _check_archive(target, file, create)
        did = _put(target, file)
    except OSError as error:
        raise _failed(f"{target.location}/{file.name}", error) from error
    return PushResult(file.name, len(file.data), did)


def _read(disk: Files, path: str) -> _File:
    name = posixpath.basename(path)
    if not (names.parse_segment(name) or names.parse_history(name) or names.is_tail_name(name)):
        raise BadInput(f"{path}: {name!r} is no name of a segment or a history")
    try:
        data = read_file(disk, path)
    except FileNotFoundError as error:
        raise NotFound(f"{path} does not exist") from error
    file = _examine(name, data, path)
    return file._replace(stamp=_find_stamp(disk, file))


def _find_stamp(disk: Files, file: _File) -> str:
    """The path of the history file: a leader writes it to raft/; segments are in raft/wal/ or scratch/."""
    if file.history is not None:
        return file.path
    beside = posixpath.dirname(file.path)
    above = posixpath.dirname(beside)
    stamp = names.history_name(file.timeline)
    where = (f"{place}/{stamp}" for place in (beside, above, f"{above}/{names.RAFT}"))
    return next((path for path in where if disk.exists(path)), "")


def _examine(name: str, data: bytes, path: str) -> _File:
    """Check every byte of a file that is to be archived under this name."""
    segment, timeline = names.parse_segment(name), names.parse_history(name)
    if timeline is not None:
        history = history_format.decode(data, path)
        if history.timeline != timeline or history_format.encode(history) != data:
            raise Corrupt(f"{path}: is the history of {history.timeline}, or longer than that")
        return _File(path, name, data, history.cluster_id, timeline, history)
    if names.is_tail_name(name):
        found = whole_frames(data, path)
        header = found.header
        if found.bytes != len(data) or name != names.tail_name(
            header.timeline, header.first_index, found.last.index
        ):
            raise Corrupt(f"{path}: does not hold exactly the entries that its name says")
        return _File(path, name, data, header.cluster_id, header.timeline, None)
    read = scan_segment(data, path, bodies=True)
    if read.end is End.OPEN:
        raise RefusedByState(f"{read.damage}; what it holds may not be committed", remedy="push sealed ones")
    if read.end is End.BROKEN:
        raise Corrupt(read.damage, remedy="neumann-admin verify-checksums on that node")
    if (read.header.timeline, read.header.first_index) != segment:
        raise Corrupt(f"{path}: is a segment of another name")
    return _File(path, name, data, read.header.cluster_id, read.header.timeline, None)


# --- whose archive it is -------------------------------------------------------------------------


def _has_history(target: Backend, segment: _File) -> bool:
    """Whether the history of this segment is there. That is the usual case, and needs no listing."""
    name = names.history_name(segment.timeline)
    held = target.read(name)
    if held is None:
        return False
    return history_format.decode(held.data, f"{target.location}/{name}").cluster_id == segment.cluster_id


def _check_archive(target: Backend, file: _File, create: bool) -> None:
    """Check that the place is this cluster's archive, or that the file may begin one there."""
    histories: dict[Timeline, History] = {}
    found = list(target.list())
    for name in found:
        if (timeline := names.parse_history(name)) is not None and (held := target.read(name)) is not None:
            with contextlib.suppress(Corrupt, FormatTooNew):  # it stops only the segments of its timeline
                histories[timeline] = history_format.decode(held.data, f"{target.location}/{name}")
    owners = {history.cluster_id for history in histories.values()}
    if not histories:
        owners = _owners_of_segments(target, found)
    for owner in sorted(owners - {file.cluster_id}):
        raise WrongHistory(
            f"{target.location} is the archive of cluster {owner.hex()}, and {file.name} is of "
            f"{file.cluster_id.hex()}",
            remedy="give each cluster a directory of its own; or, to bring that cluster back, stop all "
            "nodes, type neumann-admin rejoin on each, and wal-replay --until latest on one",
        )
    if file.history is None:
        if file.timeline not in histories:
            raise _unstamped(target.location, file)
    elif not (owners or create or len(file.history.records) == 1):
        raise _unstamped(target.location, file)


def _owners_of_segments(target: Backend, found: list[str]) -> set[bytes]:
    """The clusters whose segments are there, as far as their headers are readable."""
    owners = set()
    for name in found:
        if names.parse_segment(name) is not None:
            head = target.read_range(name, 0, SEGMENT_HEADER_BYTES)
            try:
                owners.add(segment_format.decode_header(head, f"{target.location}/{name}").cluster_id)
            except (Corrupt, FormatTooNew):
                continue
    return owners


def _unstamped(directory: str, file: _File) -> RefusedByState:
    stamp = names.history_name(file.timeline)
    begun_by = file.stamp or f"DATA_DIR/raft/{stamp}"
    where = "" if file.stamp else ", with the data directory of the node that leads"
    return RefusedByState(
        f"{directory} is not the archive of timeline {file.timeline}: {stamp} is not there",
        remedy="is it mounted? If an archive shall begin there: "
        f"neumann-admin wal-push --create {quote(begun_by)} {quote(directory)}{where}",
    )


# --- the copy ------------------------------------------------------------------------------------


def _put(target: Backend, file: _File) -> str:
    """Give the bytes their name; return what was done."""
    old = target.read(file.name)
    if old is not None and old.data == file.data and target.sync(file.name):
        return "there"
    if old is not None and not file.data.startswith(old.data):
        raise _other_bytes(f"{target.location}/{file.name}", file, old.data)
    try:
        if old is not None:
            target.replace(file.name, file.data, old)
            return "replaced"
        target.create(file.name, file.data)
    except FileExistsError:  # another push of the same file was faster
        return _put(target, file)
    return "copied"


# --- refusals ------------------------------------------------------------------------------------


def _other_bytes(path: str, file: _File, old: bytes) -> NeumannError:
    """The reason why the existing file with that name is not replaced."""
    what = f"{path} is there with other bytes ({len(old)}, and {len(file.data)} are to be archived)"
    if file.history is None:
        try:
            read = scan_segment(old, path, bodies=True)
        except (Corrupt, FormatTooNew) as error:
            return RefusedByState(f"{what}; it is damaged: {error.message}", remedy=_MOVE_AWAY)
        if read.header.cluster_id != file.cluster_id:
            return WrongHistory(
                f"{path} is of cluster {read.header.cluster_id.hex()}, and not of {file.cluster_id.hex()}",
                remedy="give each cluster a directory of its own",
            )
        if read.end is not End.SEALED:
            return RefusedByState(f"{what}; it is damaged: {read.damage}", remedy=_MOVE_AWAY)
    return RefusedByState(
        f"{what}; they differ from byte {_first_difference(old, file.data)} on, and both are whole: "
        "two logs of one timeline",
        remedy="verify-checksums on each node tells which one is right; nothing is overwritten",
    )


_MOVE_AWAY = "move it away, and the next attempt archives the file"


def _first_difference(one: bytes, other: bytes) -> int:
    """The number of equal bytes at the beginning."""
    low, high = 0, min(len(one), len(other))
    while low < high:
        middle = (low + high + 1) // 2
        if one[:middle] == other[:middle]:
            low = middle
        else:
            high = middle - 1
    return low


def _failed(path: str, error: OSError) -> NeumannError:
    text = f"{path} could not be archived: {error.strerror or error}"
    if error.errno in FULL:
        return DiskFull(text, remedy="make room there; it is tried again")
    return Unavailable(text, remedy="it is tried again")
