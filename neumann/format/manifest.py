"""The manifest: a snapshot is a manifest and the tables that it names.

A manifest holds nothing that belongs to one node. At the same marker it has the same bytes on every replica,
and replicas compare its BLAKE2b, the **layout digest** (R5). The file is one record (format/record.py).
"""

from __future__ import annotations

from itertools import chain, starmap
from typing import Any, NamedTuple

import msgpack

from neumann.errors import Corrupt
from neumann.format import history as history_format
from neumann.format import record
from neumann.format.checksum import digest
from neumann.format.fields import build, check_rows, checked
from neumann.format.history import History
from neumann.format.ids import Configuration, LogPoint, Timeline, configuration_from_plain
from neumann.format.special import Ended, Pause, check_level

MAGIC = b"NEUMAN01"
_NOTHING_LATER: list[Any] = [(), None]


class TableRef(NamedTuple):
    """One immutable sorted table, named by the digest of its uncompressed content.

    `rows` counts tombstones too. `raw_bytes` is the uncompressed size, which is the same on every node.
    """

    digest: bytes
    rows: int
    tombstones: int
    raw_bytes: int
    first_key: str
    last_key: str

    @property
    def name(self) -> str:
        """The stem of its file name: 64 hex digits."""
        return self.digest.hex()


class Compaction(NamedTuple):
    """A merge in progress: its inputs (consecutive tables, newest first) and the marker that chose them."""

    chosen_index: int
    inputs: tuple[bytes, ...]
    feature_level: int


class Archiving(NamedTuple):
    """Archiving as the log records it: enabled since the first `archived` entry, and its progress."""

    on: bool = False
    through: int = 0


class TermGap(NamedTuple):
    """Between two terms: the time of the last frame of one, and of the first frame of the next."""

    last_ns: int
    first_ns: int


class SessionRecord(NamedTuple):
    """A client session (machine/sessions.py). `answers`: (serial, index, outcome), oldest entry first."""

    id: int
    highest: int
    answers: tuple[tuple[int, int, int], ...]


class Manifest(NamedTuple):
    """A snapshot. `tables`: newest first. `time_ns`: the time of the frame at `point`.

    `configuration` is the one in force at that index. `block_bytes` is the cluster's block size for tables,
    set when the cluster was created. `sessions`: least recently used first. `term_gaps`: the newest.
    `ended`: this timeline has ended at or before `point`. The last two came with feature level 2. They
    are written only where they say something, so other manifests have the bytes of level 1.
    """

    history: History
    point: LogPoint
    time_ns: int
    configuration: Configuration
    pause: Pause | None
    archiving: Archiving
    tables: tuple[TableRef, ...]
    compaction: Compaction | None
    feature_level: int
    block_bytes: int
    sessions: tuple[SessionRecord, ...] = ()
    term_gaps: tuple[TermGap, ...] = ()
    ended: Ended | None = None

    @property
    def snapshot_id(self) -> str:
        """`<index>-<term>`."""
        return f"{self.point.index}-{self.point.term}"


def _body(manifest: Manifest) -> list[object]:
    empty = 0 if manifest.ended is not None else 1 if manifest.term_gaps else 2
    return [history_format.to_plain(manifest.history), *manifest[1 : len(manifest) - empty]]


def layout_digest(manifest: Manifest) -> bytes:
    """32 bytes that are equal on two replicas with the same state and tables at the same marker."""
    return digest(msgpack.packb(_body(manifest), use_bin_type=True))


def encode(manifest: Manifest) -> bytes:
    return record.encode(MAGIC, _body(manifest))


def decode(data: bytes, where: str) -> Manifest:
    """Read and check a manifest; Corrupt or FormatTooNew names `where`."""
    payload = record.decode(MAGIC, data, where)
    try:
        manifest = _build(payload)
    except (ValueError, TypeError) as error:
        raise Corrupt(f"{where}: not a manifest: {error}") from error
    check_level(manifest.feature_level, where)
    return manifest


def _build(payload: tuple[Any, ...]) -> Manifest:
    plain_history, point, time_ns, configuration, pause, archiving, tables, compaction, *rest = payload
    feature_level, block_bytes, sessions, *later = rest
    term_gaps, ended = [*later, *_NOTHING_LATER[len(later) :]]
    checked((time_ns, tables, feature_level, block_bytes, sessions), (int, tuple, int, int, tuple))
    check_rows(checked(term_gaps, (tuple,) * len(term_gaps)), _GAP)
    return Manifest(
        history_format.from_plain(plain_history),
        build(LogPoint, point),
        time_ns,
        configuration_from_plain(configuration),
        None if pause is None else build(Pause, pause),
        build(Archiving, archiving),
        tuple(build(TableRef, t) for t in tables),
        None if compaction is None else _compaction(compaction),
        feature_level,
        block_bytes,
        _sessions(sessions),
        tuple(starmap(TermGap, term_gaps)),
        None if ended is None else _ended(ended),
    )


_GAP = (int, int)
_SESSION = (int, int, tuple)
_ANSWER = (int, int, int)


def _sessions(plain: tuple[Any, ...]) -> tuple[SessionRecord, ...]:
    check_rows(plain, _SESSION)
    check_rows(tuple(chain.from_iterable(answers for _, _, answers in plain)), _ANSWER)
    return tuple(starmap(SessionRecord, plain))


def _ended(plain: object) -> Ended:
    successor, why = checked(plain, (tuple, str))
    return Ended(build(Timeline, successor), why)


def _compaction(plain: object) -> Compaction:
    chosen_index, inputs, level = checked(plain, (int, tuple, int))
    return Compaction(chosen_index, checked(inputs, (bytes,) * len(inputs)), level)
