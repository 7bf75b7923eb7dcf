"""Corrupts a file of a repository."""

from __future__ import annotations


def corrupt(path):
    data = bytearray(path.read_bytes())
    data[20] ^= 1
    path.write_bytes(data)
