"""Runs `neumann` and notes when the steps of a put happen: `python -P stepping.py FILE [its arguments]`.

At its end the process writes the file: (number of the step in STEPS, time of the monotonic clock in
nanoseconds) for each. All processes of a machine share that clock.
"""

from __future__ import annotations

import functools
import importlib
import struct
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

STEPS = (
    ("neumann.server.rpc", "_Connection.data_received", "begin"),
    ("neumann.node.replica.peers", "Peers._send_append", "begin"),
    ("neumann.node.replica.peers", "Peers.on_message", "begin"),
    ("neumann.storage.wal.writer", "WriteBatch.run", "begin"),
    ("neumann.storage.wal.writer", "WriteBatch.run", "end"),
    ("neumann.node.replica.peers", "Peers.on_reply", "begin"),
    ("neumann.server.rpc", "_Connection.wrote", "begin"),
)
READ, SENT, ARRIVED, DISK_BEGAN, SYNCED, ACKNOWLEDGED, ANSWERED = range(len(STEPS))
_EVENT = struct.Struct("<Bq")


def read(file: Path) -> dict[int, list[int]]:
    """Step -> its times, in order."""
    found: dict[int, list[int]] = {step: [] for step in range(len(STEPS))}
    for step, at_ns in _EVENT.iter_unpack(file.read_bytes()):
        found[step].append(at_ns)
    return found


def begin() -> bytearray:
    """Note the steps of this process from now on. Returns what was noted, packed."""
    noted = bytearray()
    for step, (module, name, side) in enumerate(STEPS):
        owner_name, _, method = name.partition(".")
        owner = getattr(importlib.import_module(module), owner_name)
        setattr(owner, method, _noting(getattr(owner, method), step, side == "begin", noted))
    return noted


def _noting(method: Callable[..., Any], step: int, is_begin: bool, noted: bytearray) -> Callable[..., Any]:
    @functools.wraps(method)
    def run(*args: Any, **options: Any) -> Any:
        if is_begin:
            noted.extend(_EVENT.pack(step, time.monotonic_ns()))
        result = method(*args, **options)
        if not is_begin:
            noted.extend(_EVENT.pack(step, time.monotonic_ns()))
        return result

    return run


if __name__ == "__main__":
    file = Path(sys.argv.pop(1))
    from neumann.cli.server import main

    noted = begin()
    try:
        main()
    finally:
        file.write_bytes(noted)
