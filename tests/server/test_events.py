"""The streams of HTTP watchers share the bytes of a large event. test_watch.py tests them over HTTP."""

import json
import tracemalloc

from neumann.format.command import pack_value
from neumann.node.replica.changes.recent_changes import PackedChange
from neumann.server.events import _encode_in_parts

VALUE_BYTES = 1_000_000


def change_of(value, revision):
    return PackedChange("k", pack_value(value), revision, time_ns=0)


def test_slow_streams_share_a_large_event():
    """Bug: each stream held copies of its own, so 250 slow watchers of 1 MB values took 800 MiB."""
    pages = [[change_of("x" * VALUE_BYTES, revision)] for revision in (1, 2, 3)]
    streams = [_encode_in_parts(page) for _ in range(20) for page in pages]

    tracemalloc.start()
    try:
        for stream in streams:
            next(stream)  # The client reads no further.
        held_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert held_bytes < len(streams) * VALUE_BYTES / 4


def test_large_and_small_events_arrive_whole_and_in_order():
    values = ["small", "é" * 100_000, "small", "medium" * 1000]
    changes = [change_of(value, revision) for revision, value in enumerate(values, 1)]

    lines = b"".join(_encode_in_parts(changes)).decode().splitlines()

    bodies = [json.loads(line.removeprefix("data: ")) for line in lines if line.startswith("data: ")]
    assert [body["value"] for body in bodies] == values
