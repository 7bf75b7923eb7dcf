"""Reads parts of a remote file on demand, and downloads no byte twice."""

from __future__ import annotations

import os
import threading
from collections import Counter
from itertools import groupby

from neumann.env.interfaces import ReadableFile
from neumann.env.scratch import scratch_file

_PAGE_BYTES = 64 * 1024
"""The unit of a download. It is also the size of a chunk of an encrypted file."""
_EXTENT_PAGES = 64
"""So many pages take a little longer to transfer than a request to an object store takes."""
_MISSES_MAX = 8


class RangeCache:
    """Keeps the downloaded pages of a file in a sparse temporary file. Any thread may read.

    A small job downloads only the pages that it reads. A large one would spend its time on requests, so an
    extent is downloaded completely if it is read often, or if its neighbour is complete, as in a scan.
    """

    def __init__(self, remote: ReadableFile) -> None:
        self._remote = remote
        self._size = remote.size()
        self._has_page = bytearray(_pages_in(self._size))
        self._misses = Counter[int]()
        self._complete_extents = set[int]()
        self._copy = scratch_file()
        self._lock = threading.Lock()

    def pread(self, length: int, offset: int) -> bytes:
        end = min(offset + length, self._size)
        if end <= offset:
            return b""
        with self._lock:
            pages = range(offset // _PAGE_BYTES, _pages_in(end))
            missing = [page for page in pages if not self._has_page[page]]
            for extent, wanted in groupby(missing, lambda page: page // _EXTENT_PAGES):
                self._fetch(extent, list(wanted))
        return os.pread(self._copy.fileno(), end - offset, offset)

    def size(self) -> int:
        return self._size

    def close(self) -> None:
        self._copy.close()
        self._remote.close()

    def _fetch(self, extent: int, wanted: list[int]) -> None:
        self._misses[extent] += 1
        if self._misses[extent] > _MISSES_MAX or self._complete_extents & {extent - 1, extent + 1}:
            first = extent * _EXTENT_PAGES
            self._download(range(first, min(first + _EXTENT_PAGES, len(self._has_page))))
            self._complete_extents.add(extent)
        else:
            self._download(range(wanted[0], wanted[-1] + 1))

    def _download(self, pages: range) -> None:
        """Download those of these pages that are missing, with one request for each run of them."""
        for is_present, group in groupby(pages, self._has_page.__getitem__):
            if is_present:
                continue
            run = list(group)
            offset = run[0] * _PAGE_BYTES
            data = self._remote.pread(len(run) * _PAGE_BYTES, offset)
            while data:
                written = os.pwrite(self._copy.fileno(), data, offset)
                data, offset = data[written:], offset + written
            for page in run:
                self._has_page[page] = True


def _pages_in(size: int) -> int:
    return -(-size // _PAGE_BYTES)
