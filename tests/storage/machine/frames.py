"""Builds frames of commands, and applies them."""

from __future__ import annotations

from typing import Any

import msgpack
from hypothesis import strategies as st

from neumann.format import command as c
from neumann.format import frame as frame_format
from neumann.format.frame import Frame, Kind
from neumann.format.ids import Configuration, LogPoint
from neumann.format.manifest import Archiving
from neumann.format.table import Version
from neumann.storage.machine.apply import Result, Rows, apply_data, batches_and_conditionals, needed_rows
from neumann.storage.machine.state import MachineState

BASE = LogPoint(0, 1, 7)


def state_at(point: LogPoint = BASE) -> MachineState:
    return MachineState(Configuration(), 0, None, Archiving(), 1, point, 0)


def data_frame(*entries: bytes, after: LogPoint = BASE) -> Frame:
    time_ns = (after.index + 1) * 10
    return frame_format.encode(Kind.DATA, after.index + 1, 1, time_ns, after.chain, entries)


def apply(*entries: bytes, below: Rows | None = None, rows: Rows | None = None) -> tuple[Result, Rows]:
    """Apply one frame to the memtable `rows`, which covers the rows `below`."""
    memtable: Rows = {} if rows is None else rows
    commands = c.decode_body(data_frame(*entries).body)
    needed = needed_rows(batches_and_conditionals(commands))

    def lookup(row: str) -> Version | None:
        assert row in needed
        return (below or {}).get(row)

    return apply_data(state_at(), data_frame(*entries).header, commands, memtable, lookup), memtable


def put(key: str, value: bytes, condition: Any = None) -> bytes:
    return c.encode_put("t", key, value, condition)


_KEYS = st.sampled_from(["a", "b", "c"])
_VALUES = st.sampled_from([b"\x01", b"\x02"])
_CONDITIONS = st.one_of(
    st.none(),
    st.just((c.ABSENT,)),
    st.tuples(st.just(c.REVISION), st.integers(0, 30)),
    st.tuples(st.just(c.VALUE), _VALUES),
)
_PUTS = st.builds(put, _KEYS, _VALUES, _CONDITIONS)
_DELETES = st.builds(c.encode_delete, st.just("t"), _KEYS, _CONDITIONS)
_OPS = st.one_of(
    st.tuples(st.just(c.PUT), st.just("t"), _KEYS, _CONDITIONS, _VALUES),
    st.tuples(st.just(c.DELETE), st.just("t"), _KEYS, _CONDITIONS, st.none()),
    st.tuples(st.just(c.CHECK), st.just("t"), _KEYS, _CONDITIONS, st.none()),
)
_BATCHES = st.builds(c.encode_batch, st.lists(_OPS, min_size=1, max_size=4))
_ANYTHING = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-4, 4)
    | st.floats()
    | st.text(max_size=2)
    | st.binary(max_size=2),
    lambda inner: st.lists(inner, max_size=8) | st.dictionaries(st.text(max_size=2), inner, max_size=2),
    max_leaves=20,
).map(msgpack.packb)
_SESSIONED = st.builds(
    c.with_session, st.one_of(_PUTS, _DELETES, _BATCHES), st.integers(1, 3), st.integers(1, 4)
)
ENTRIES = st.one_of(
    _PUTS, _PUTS, _DELETES, _BATCHES, _ANYTHING, _SESSIONED, _SESSIONED, st.just(c.encode_open())
)
