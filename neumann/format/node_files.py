"""The files that belong to one node alone: identity, vote, sync mark, divergence.

They are small files in raft/. They are never in raft/snapshots/ or store/, so that a backup can't clone a
node. `vote` and `sync-mark` are two-slot files (format/record.py).
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import NamedTuple, TypeVar

from neumann.errors import Corrupt
from neumann.format import record
from neumann.format.checksum import crc32c
from neumann.format.fields import build, checked
from neumann.format.ids import LogPoint, Timeline

_VOTE_MAGIC = b"NEUVOT01"
_MARK_MAGIC = b"NEUMRK01"
_IDENTITY_MAGIC = b"NEUIDT01"
_DIVERGED_MAGIC = b"NEUDIV01"

T = TypeVar("T", bound=tuple[object, ...])


class Identity(NamedTuple):
    """Whose data directory this is. Written once. Without a vote record beside it, it is a leftover."""

    cluster_id: bytes
    timeline: Timeline
    node_id: str
    storage_id: bytes


class Vote(NamedTuple):
    """Term, vote and floor in one record, and how often this directory was started.

    `voted_for` is a node id, or "" for no vote. `voted_storage` is the storage id of that candidate: if the
    old disk of a replaced member comes back, it is not the candidate that got the vote. The floor is the
    (term, index) of the last frame that may have been acknowledged before corruption was set aside; (0, 0)
    for none.
    """

    term: int = 0
    voted_for: str = ""
    voted_storage: bytes = b""
    floor_term: int = 0
    floor_index: int = 0
    start_number: int = 0


class SyncMark(NamedTuple):
    """How far fdatasync has surely come: never ahead of it, and at most about 20 ms behind.

    `segment_first` and `offset` say where in the files the frame that ends at (index, term, chain) ends.
    `manifest_index` and `manifest_term` name the newest durable manifest. An orderly stop sets `clean`: the
    log ends here.
    """

    segment_first: int
    offset: int
    index: int  # type: ignore[assignment]  # shadows tuple.index
    term: int
    chain: int
    manifest_index: int
    manifest_term: int
    clean: bool = False


class Diverged(NamedTuple):
    """This replica differs from the others (R5): it does not serve or vote until it has joined again."""

    text: str
    found_ns: int


def encode_diverged(diverged: Diverged) -> bytes:
    return record.encode(_DIVERGED_MAGIC, list(diverged))


def decode_diverged(data: bytes, where: str) -> Diverged:
    """The record in `data`; Corrupt names `where`."""
    try:
        return build(Diverged, record.decode(_DIVERGED_MAGIC, data, where))
    except ValueError as error:
        raise Corrupt(f"{where}: invalid divergence record: {error}") from error


def encode_identity(identity: Identity) -> bytes:
    cluster_id, timeline, node_id, storage_id = identity
    return record.encode(_IDENTITY_MAGIC, [cluster_id, list(timeline), node_id, storage_id])


def decode_identity(data: bytes, where: str) -> Identity:
    """The identity in `data`; Corrupt names `where`."""
    try:
        fields = checked(record.decode(_IDENTITY_MAGIC, data, where), (bytes, tuple, str, bytes))
        cluster_id, timeline, node_id, storage_id = fields
        return Identity(cluster_id, build(Timeline, timeline), node_id, storage_id)
    except ValueError as error:
        raise Corrupt(f"{where}: not an identity: {error}") from error


def encode_vote_slot(sequence: int, vote: Vote) -> bytes:
    return record.encode_slot(_VOTE_MAGIC, (sequence, *vote))


def decode_vote(data: bytes, where: str) -> tuple[int, Vote]:
    """(sequence, vote) of the newest readable slot; Corrupt if neither is readable."""
    return _slot_value(record.decode_slots(_VOTE_MAGIC, data, where), Vote, where)


def decode_vote_slot(data: bytes, slot: int, where: str) -> tuple[int, Vote]:
    """(sequence, vote) of one slot; Corrupt if any byte of the slot is wrong."""
    return _slot_value(record.decode_slot(_VOTE_MAGIC, data, slot, where), Vote, where)


def encode_mark_slot(sequence: int, mark: SyncMark) -> bytes:
    return record.encode_slot(_MARK_MAGIC, (sequence, *mark))


def decode_mark(data: bytes, where: str) -> tuple[int, SyncMark]:
    """(sequence, mark) of the newest readable slot; Corrupt if neither is readable."""
    return _slot_value(record.decode_slots(_MARK_MAGIC, data, where), SyncMark, where)


def decode_mark_slot(data: bytes, slot: int, where: str) -> tuple[int, SyncMark]:
    """(sequence, mark) of one slot; Corrupt if any byte of the slot is wrong."""
    return _slot_value(record.decode_slot(_MARK_MAGIC, data, slot, where), SyncMark, where)


def _slot_value(payload: tuple[object, ...], cls: type[T], where: str) -> tuple[int, T]:
    sequence, *fields = payload
    try:
        return checked((sequence,), (int,))[0], build(cls, tuple(fields))
    except ValueError as error:
        raise Corrupt(f"{where}: holds something else: {error}") from error


def encode_note(words: Sequence[str]) -> bytes:
    """A few words that only this node reads again, after their checksum."""
    text = "\0".join(words).encode()
    return b"%08x\0%b" % (crc32c(text), text)


def decode_note(data: bytes, path: str) -> list[str]:
    """The words. Corrupt if the checksum does not fit."""
    checksum, _, text = data.partition(b"\0")
    if checksum != b"%08x" % crc32c(text):
        raise Corrupt(f"{path}: its checksum does not fit")
    return text.decode().split("\0")


def encode_committed(timeline: Timeline, point: LogPoint) -> bytes:
    """The note `raft/committed`."""
    return encode_note([str(timeline), *map(str, point)])


def decode_committed(data: bytes, path: str) -> tuple[str, LogPoint]:
    """The name of the timeline, and the entry. Corrupt if the file is not such a note."""
    try:
        timeline, index, term, chain = decode_note(data, path)
        return timeline, LogPoint(int(index), int(term), int(chain))
    except ValueError as error:
        raise Corrupt(f"{path}: invalid content: {error}") from error


class Skipped(NamedTuple):
    """Which entries in (`after`, `through`] of a timeline had no effect. `flags` has one byte per entry, 1
    for those; trailing zeros may be missing."""

    timeline: str
    after: int
    through: int
    flags: bytes


def encode_skipped(skipped: Skipped) -> bytes:
    """The note `raft/skipped`."""
    flags = zlib.compress(skipped.flags, 1).hex()
    return encode_note([skipped.timeline, str(skipped.after), str(skipped.through), flags])


def decode_skipped(data: bytes, path: str) -> Skipped:
    """Corrupt if the file is not such a note."""
    try:
        timeline, after, through, flags = decode_note(data, path)
        return Skipped(timeline, int(after), int(through), zlib.decompress(bytes.fromhex(flags)))
    except (ValueError, zlib.error) as error:
        raise Corrupt(f"{path}: invalid content: {error}") from error
