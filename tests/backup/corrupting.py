"""Corrupts a file of a repository."""

from __future__ import annotations

from neumann.storage.wal.segment_file import intact_frames
from tests.support.bits import flip


def corrupt(path):
    flip(path, 20)


def zero_seal(segment):
    data = segment.read_bytes()
    segment.write_bytes(data[: intact_frames(data[:-1], "").bytes].ljust(len(data), b"\0"))
