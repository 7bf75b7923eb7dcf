"""Corrupts a file of a repository."""

from __future__ import annotations

from neumann.storage.wal.segment_file import intact_frames


def corrupt(path):
    data = bytearray(path.read_bytes())
    data[20] ^= 1
    path.write_bytes(data)


def zero_seal(segment):
    data = segment.read_bytes()
    segment.write_bytes(data[: intact_frames(data[:-1], "").bytes].ljust(len(data), b"\0"))
