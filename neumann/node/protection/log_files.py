"""Blocking operations on `wal/` in a repository. Each can be repeated, and can run twice concurrently."""

from __future__ import annotations

import contextlib
from itertools import islice
from typing import NamedTuple

from neumann.backends.base import Backend, Entry, missing
from neumann.backup.archive import backups_only, claim, ownership
from neumann.errors import Corrupt, Unavailable, WrongHistory
from neumann.format import history as history_format
from neumann.format import names
from neumann.format.frame import FrameHeader
from neumann.format.history import History
from neumann.format.ids import Timeline
from neumann.format.segment import SEGMENT_HEADER_BYTES
from neumann.storage.wal.segment_file import (
    SEAL_BYTES_MAX,
    End,
    headers_of,
    intact_frames,
    scan_segment,
    seal_frame,
)

PAGE = 1000
_OWNER_CANDIDATES = 10
_LISTINGS = 3
OWN_REPOSITORY = "point [backup] protect at a new repository and run neumann-admin reload"


class LogEnd(NamedTuple):
    """The end of a timeline's log after some index.

    `last` is its last frame, or None if there is none. `parts` has the size of each part after the last
    segment. `open_part` is the one that ends with `last`, if more frames can be appended to it.
    """

    last: FrameHeader | None
    parts: dict[str, int]
    open_part: str


class Uploaded(NamedTuple):
    """A segment that is known to be intact while it has this entry in a listing."""

    last: FrameHeader
    entry: Entry


def key_of(name: str) -> str:
    """The key of a log file in the repository."""
    return f"{names.WAL}/{name}"


def parse_name(name: str) -> names.LogName | None:
    """(timeline, first index) of a segment or part; None for another name."""
    return names.parse_segment(name) or names.parse_part(name)


def first_index_of(name: str) -> int:
    """The first index in the name of a segment or part."""
    parsed = parse_name(name)
    assert parsed is not None
    return parsed.first_index


def after_index(timeline: Timeline, index: int) -> str:
    """A name that sorts after all segments and parts that begin at `index`, and before later ones."""
    return f"{names.segment_name(timeline, index)}~"


def second_writer(backend: Backend, timeline: Timeline, index: int) -> WrongHistory:
    """The error for a log that is not a prefix of this node's."""
    return WrongHistory(
        f"the log of timeline {timeline} in {backend.location} differs from this cluster's log at index "
        f"{index}: a copy of this cluster has written there, or this cluster is such a copy",
        remedy=f"one of the two needs its own repository: {OWN_REPOSITORY}",
    )


def ensure_history(backend: Backend, history: History, *, is_new: bool = False) -> bool:
    """Make sure that the repository has the timeline's history file. True if it had to be written.

    A directory without that file may be a volume that is not mounted. There it is created only for a timeline
    that `is_new`, and that is either the cluster's first or continues an archive.
    """
    key, data = key_of(names.history_name(history.timeline)), history_format.encode(history)
    try:
        stored = backend.read(key)
        if stored is not None and stored.data == data:
            return False
        if stored is not None:
            owner = history_format.decode(stored.data, backend.path(key)).cluster_id
            ownership.require_own(backend.location, [owner], history.cluster_id, OWN_REPOSITORY)
            raise second_writer(backend, history.timeline, history.base.index)
    except Corrupt:
        try:  # `backup --init` may have made a new data key. Nobody could read what the old one seals.
            backend.probe(repair=True)
        except Corrupt as error:  # the next attempt has the new key
            raise Unavailable(error.message, remedy=error.remedy) from error
        backend.write(key, data)
        return True
    owners = set(islice(ownership.read_owners(backend, names.WAL, _OWNER_CANDIDATES), 1))
    ownership.require_own(backend.location, owners, history.cluster_id, OWN_REPOSITORY)
    if not owners:
        _start_archive(backend, history, is_new=is_new)
    elif backend.capabilities.directories and not is_new:
        raise ownership.not_mounted(backend.location, history.timeline)
    elif history.records[-1].is_marked:
        _refuse_stale_fork(backend, history)
    backend.probe(repair=True)
    _create_history(backend, history)
    backups_only.end(backend, names.WAL)
    return True


def _start_archive(backend: Backend, history: History, *, is_new: bool) -> None:
    """Claim a repository that has no history file. WrongHistory if another cluster came first."""
    claimed = claim.read(backend)
    if claimed is None:
        if backend.capabilities.directories and not (is_new and ownership.may_add(history, ())):
            raise ownership.not_mounted(backend.location, history.timeline)
        backend.make_directory()
        backend.probe(repair=True)
        claimed = claim.acquire(backend, history, is_new=is_new)
    ownership.require_own(backend.location, [claimed.history.cluster_id], history.cluster_id, OWN_REPOSITORY)
    is_continuation = claimed.history != history and claimed.is_first_start and not claim.is_used(backend)
    may_start = is_new and (is_continuation or ownership.may_add(history, ()))
    if backend.capabilities.directories and not may_start:
        raise ownership.not_mounted(backend.location, history.timeline)
    if is_continuation:  # the first start ended before it had written its own
        _create_history(backend, claimed.history)


def _refuse_stale_fork(backend: Backend, history: History) -> None:
    """WrongHistory if the parent or a sibling has continued since this restore, and some of that log has
    expired. No conflict would show its writes, so this timeline could become `latest` without them."""
    fork = history.records[-1]
    assert fork.parent is not None
    listed = backend.list(names.WAL, after=after_index(fork.parent, 0))
    starts: dict[Timeline, int] = {}
    for timeline, first_index in sorted(filter(None, map(parse_name, listed))):
        starts.setdefault(timeline, first_index)
    if history.timeline in starts:  # it is not new here, and has only lost its history file
        return
    for timeline, first_index in starts.items():
        if names.retired_name(timeline) in listed:
            continue
        key = key_of(names.history_name(timeline))
        if timeline == fork.parent:
            shared_index = fork.fork_index
        elif timeline.counter == history.timeline.counter and (stored := backend.read(key)) is not None:
            shared_index = history_format.decode(stored.data, backend.path(key)).base.index
        else:
            continue
        if first_index > shared_index + 1:
            raise WrongHistory(
                f"timeline {timeline} in {backend.location} has continued since the restore that created "
                f"timeline {history.timeline}, which may lack its writes",
                remedy=f"restore latest again; or, to keep this state, {OWN_REPOSITORY}",
            )


def _create_history(backend: Backend, history: History) -> None:
    with contextlib.suppress(FileExistsError):
        backend.create(key_of(names.history_name(history.timeline)), history_format.encode(history))


def read_seal(backend: Backend, name: str, entry: Entry) -> FrameHeader | None:
    """The last frame of a sealed segment, from the end of its file. None if that is missing or corrupt."""
    key = key_of(name)
    try:
        size = entry.size if backend.capabilities.exact_sizes else backend.open(key, entry).size()
        if entry.kind != "file" or size <= SEGMENT_HEADER_BYTES:
            return None
        frame = seal_frame(backend.read_range(key, max(0, size - SEAL_BYTES_MAX), SEAL_BYTES_MAX))
    except (Corrupt, FileNotFoundError):
        return None
    return frame.header if frame is not None else None


def read_part(backend: Backend, name: str) -> tuple[FrameHeader, bool] | None:
    """(last intact frame, whether nothing follows it). None if the part has no such frame."""
    try:
        if (stored := backend.read(key_of(name))) is None:
            raise missing(backend.path(key_of(name)))
        size = intact_frames(stored.data, name).bytes
    except Corrupt:
        return None
    frames = headers_of(stored.data[:size], name)
    return (frames[-1], size == len(stored.data)) if frames else None


def find_end(backend: Backend, history: History, archived_index: int) -> LogEnd:
    """Find the end of the log after `archived_index`. This takes four requests at any age of the repository:
    history, listing, the end of the last segment, and the last part."""
    ensure_history(backend, history)
    backend.check_conditions(key_of(names.history_name(history.timeline)))  # the stream relies on them
    for _ in range(_LISTINGS - 1):
        with contextlib.suppress(FileNotFoundError):  # a segment may have replaced a listed part
            return _listed_end(backend, history.timeline, archived_index)
    return _listed_end(backend, history.timeline, archived_index)


def list_log(backend: Backend, timeline: Timeline, index: int) -> dict[str, Entry]:
    """The timeline's segments and parts that begin after this index."""
    listed: dict[str, Entry] = {}
    after = after_index(timeline, index)
    while after < names.history_name(timeline):
        page = backend.list(names.WAL, after=after, limit=PAGE)
        listed |= page
        if len(page) < PAGE:
            break
        after = max(page)
    return {
        name: one
        for name, one in listed.items()
        if (parsed := parse_name(name)) and parsed.timeline == timeline
    }


def _listed_end(backend: Backend, timeline: Timeline, archived_index: int) -> LogEnd:
    listed = list_log(backend, timeline, archived_index)
    segments = list(filter(names.parse_segment, listed))
    last = next(filter(None, (read_seal(backend, name, listed[name]) for name in reversed(segments))), None)
    parts = {
        name: entry.size
        for name, entry in listed.items()
        if (parsed := names.parse_part(name)) and parsed.first_index > (last.last_index if last else 0)
    }
    for name in sorted(parts, reverse=True):
        if (read := read_part(backend, name)) is not None:
            last_frame, is_whole = read
            can_grow = is_whole and backend.capabilities.append and not names.is_tail_name(name)
            return LogEnd(last_frame, parts, name if can_grow else "")
        backend.remove(key_of(name))  # it holds nothing, and the next part needs its name
        del parts[name]
    return LogEnd(last, parts, "")


def put_segment(backend: Backend, history: History, name: str, data: bytes, source: str) -> Uploaded:
    """Store a sealed segment that was read from `source`. It replaces a corrupt
    file, but never an intact one."""
    scan, seal = scan_segment(data, source, bodies=True), seal_frame(data[-SEAL_BYTES_MAX:])
    if scan.end is not End.SEALED or seal is None:
        raise Corrupt(scan.corruption, remedy="run neumann-admin verify-checksums on the leader")
    ensure_history(backend, history)
    key = key_of(name)
    try:
        backend.create(key, data)
    except FileExistsError:
        stored = _read_intact(backend, name)
        if stored not in (b"", data):
            raise second_writer(backend, history.timeline, scan.header.first_index) from None
        if not stored or not backend.sync(key):
            backend.write(key, data)
    return Uploaded(seal.header, backend.stat(key))


def is_intact(backend: Backend, name: str) -> bool:
    """Download a segment and verify every byte."""
    return bool(_read_intact(backend, name))


def _read_intact(backend: Backend, name: str) -> bytes:
    """A segment's bytes; b"" if it is missing, corrupt, or another segment under this name."""
    try:
        stored = backend.read(key_of(name))
        scan = scan_segment(stored.data if stored else b"", name, bodies=True)
    except Corrupt:
        return b""
    is_named = names.segment_name(scan.header.timeline, scan.header.first_index) == name
    return stored.data if stored and is_named and scan.end is End.SEALED else b""
