"""Extends a repository's log by repeating a recording of the shop, each time on other rows.

Real clients would need twenty minutes for a gigabyte of log. A repetition has the frames, commands and client
sessions of the recording. Its keys and revisions are translated, so that each condition has the same outcome.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import neumann
from neumann.format import command, names, segment, special
from neumann.format import frame as frame_format
from neumann.format.command import Command, Operation
from neumann.format.frame import Frame, FrameHeader, Kind
from neumann.format.limits import AUTOMATIC_LEVEL_MAX
from neumann.format.segment import SEGMENT_HEADER_BYTES, SegmentHeader
from tests.support import shop

_ORDER_STRIDE = 7919
"""Each repetition moves on by this many orders. It is a prime, so that no two meet the same ones."""


class LongLog:
    """The log of a closed store's repository, whose recording follows the index `start`.

    `loaded` has the revision of each order at that index, and `visits` counts those of the recording."""

    def __init__(self, repo: Path, start: int, loaded: Sequence[int], visits: int) -> None:
        self._directory = repo / "wal"
        self._start = start
        self._rows = len(loaded)
        self._visits = visits
        self._repetition = 0
        self._segment, frames = _seal_and_read(self._directory, start)
        self._last = frames[-1].header
        self.recorded_bytes = sum(len(frame.data) for frame in frames)
        self.recorded_entries = self._last.last_index - start
        self._frames: list[Sequence[Any] | None] = [
            command.decode_body(frame.body) if frame.header.kind is Kind.DATA else None for frame in frames
        ]
        self._expiry_keys: dict[str, str] = {}
        with neumann.Repository(repo).diff(start, tables=[shop.ORDERS]) as changes:
            orders = [change.after for change in changes if change.after is not None]
        self._written = {row.value["number"]: row.revision for row in orders}
        refused = (shop.visit(number, self._rows).inserted for number in range(visits))
        self._numbers = {shop.key(number): number for number in (*self._written, *refused)}
        self._revisions = dict(enumerate(loaded)) | self._written

    @property
    def offset(self) -> int:
        """The distance from an index of the recording to that of the last repetition."""
        return self._repetition * self.recorded_entries

    def last_written(self) -> Mapping[int, int]:
        """The revisions of the orders that the last repetition wrote, by number."""
        return {self._order(number): revision + self.offset for number, revision in self._written.items()}

    def repeat(self) -> list[Operation]:
        """Add one repetition, as one sealed segment, and return its operations."""
        operations: list[Operation] = []
        self._repetition += 1
        cluster_id, timeline, *_ = self._segment
        first_index = self._last.last_index + 1
        header = SegmentHeader(cluster_id, timeline, first_index, self._last.term, self._last.chain)
        with (self._directory / names.segment_name(timeline, first_index)).open("xb") as file:
            file.write(segment.encode_header(header))
            for position, commands in enumerate(self._frames, 1):
                if commands is None:
                    frame = _marker(self._last, seal=position == len(self._frames))
                else:
                    translated = [self._command(one) for one in commands]
                    frame = _frame(self._last, Kind.DATA, [command.encode(one) for one in translated])
                    for op, table, key, condition, _, _, value in translated:
                        operations += value if op == command.BATCH else [(op, table, key, condition, value)]
                file.write(frame.data)
                self._last = frame.header
        self._revisions.update(self.last_written())
        return operations

    def _command(self, recorded: Command) -> Command:
        op, table, key, condition, session, serial, value = recorded
        if op == command.BATCH:
            value = [self._operation(*one) for one in value]
        elif op != command.OPEN:
            op, table, key, condition, value = self._operation(op, table, key, condition, value)
        return op, table, key, condition, session, serial + self.offset if session else 0, value

    def _operation(self, op: int, table: str, key: str, condition: Any, value: bytes | None) -> Operation:
        if condition and condition[0] == command.REVISION:
            if condition[1] > self._start:
                condition = command.REVISION, condition[1] + self.offset
            else:
                condition = command.REVISION, self._revisions[self._order(self._numbers[key])]
        if table == shop.ORDERS and value is not None:
            order = shop.order(self._order(self._numbers[key]))
            version = self.offset + command.unpack_value(value)["version"]
            value = command.pack_value(order | {"version": version})
        elif table == command.EXPIRY_TABLE and (record := command.read_expiry_record(value)):
            row_key = self._key(record.table, record.key)
            revision = record.revision and record.revision + self.offset
            _, _, new_key, _, value = command.expiry_record(record.table, row_key, record.seconds, revision)
            self._expiry_keys[key] = new_key
        return op, table, self._key(table, key), condition, value

    def _key(self, table: str, key: str) -> str:
        if table == shop.ORDERS:
            return shop.key(self._order(self._numbers[key]))
        if table == shop.SESSIONS:
            return shop.key(f"{key} {self._repetition}")
        if table == command.EXPIRY_TABLE:
            record, slash, fence = key.partition("/")
            return self._expiry_keys.get(record, record) + slash + fence
        return f"{key}{self._repetition}" if table.startswith("neumann_jobs_") else key

    def _order(self, recorded: int) -> int:
        if recorded < self._rows:
            return (recorded + self._repetition * _ORDER_STRIDE) % self._rows
        return recorded + self._repetition * self._visits


def _seal_and_read(directory: Path, start: int) -> tuple[SegmentHeader, list[Frame]]:
    """Seal the open segment. Return its header, and all frames after the index `start`."""
    for part in directory.glob("*.wal.part"):
        if not (sealed := part.with_suffix("")).exists():
            data = part.read_bytes()
            last = frame_format.decode_run(data[SEGMENT_HEADER_BYTES:])[-1]
            sealed.write_bytes(data + _marker(last.header, seal=True).data)
        part.unlink()
    frames: list[Frame] = []
    for path in sorted(directory.glob("*.wal")):
        data = path.read_bytes()
        run = frame_format.decode_run(data[SEGMENT_HEADER_BYTES:])
        frames += [frame for frame in run if frame.header.first_index > start]
    return segment.decode_header(data, str(path)), frames


def _marker(after: FrameHeader, *, seal: bool) -> Frame:
    kind, entry = special.encode(special.Marker(seal=seal, feature_level=AUTOMATIC_LEVEL_MAX))
    return _frame(after, kind, [entry])


def _frame(after: FrameHeader, kind: Kind, entries: Sequence[bytes]) -> Frame:
    """Its time advances by only a microsecond, so that the log does not end in the future."""
    return frame_format.encode(
        kind, after.last_index + 1, after.term, after.time_ns + 1000, after.chain, entries
    )
