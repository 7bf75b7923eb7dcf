"""Lists an archive and reads its parts, which hold the committed entries of segments that are still open.

The archive may be in use, and a part is removed as soon as its segment is complete. So a catalog first reads
the parts into memory, and lists the segments after that. If a listed part has vanished, it reads the parts of
the new listing too. One that stays listed and missing is an error, unless a segment replaces it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from neumann.backends.prefetch import Prefetcher
from neumann.env.files import read_file
from neumann.env.interfaces import Files
from neumann.errors import (
    Corrupt,
    NeumannError,
    Unavailable,
)
from neumann.format import names
from neumann.format.ids import Timeline

_LISTINGS = 3


class Parts(NamedTuple):
    """The parts of an archive, by path. `data` has b"" for those that are `unread` or `unreadable`."""

    data: dict[str, bytes]
    unread: set[str]
    """Their headers are known from a cache, so they are read only when their entries are needed."""
    unreadable: dict[str, NeumannError]
    """For example those that fail authentication."""


def list_with_parts(
    disk: Files, directory: str, prefetcher: Prefetcher, is_known: Callable[[str], bool]
) -> tuple[list[str], Parts]:
    """The names in the directory, as listed after its parts were read, and those parts."""
    listed = disk.list(directory) if directory else []
    parts = Parts({}, set(), {})
    read: dict[str, bytes] = {}
    vanished: list[str] = []
    for _ in range(_LISTINGS):
        paths = [f"{directory}/{name}" for name in listed if names.parse_part(name)]
        counts = Counter(map(part_key, paths))
        for path in paths:
            # A part that overlaps another one must be compared with it.
            if path not in read and is_known(path) and counts[part_key(path)] == 1:
                parts.unread.add(path)
                read[path] = b""
        wanted, vanished = [path for path in paths if path not in read], []
        for path, data in zip(wanted, prefetcher.each(_read_part, wanted), strict=True):
            if data is None:
                vanished.append(path)
            elif isinstance(data, Corrupt):
                parts.unreadable[path], read[path] = data, b""
            else:
                read[path] = data
        if wanted:
            listed = disk.list(directory)
        if not vanished:
            break
    # Several shutdowns may have archived the same open segment. The longest part includes the others.
    longest = {part_key(path): (path, data) for path, data in sorted(read.items(), key=lambda p: len(p[1]))}
    for path in vanished:
        parts.unreadable[path] = vanished_error(path)
        longest[part_key(path)] = path, b""
    parts.data.update(sorted(longest.values()))
    return listed, parts


def part_key(path: str) -> tuple[Timeline, int]:
    """The timeline and first index in the name of a part."""
    key = names.parse_part(path.rpartition("/")[2])
    assert key is not None
    return key


def vanished_error(path: str) -> Unavailable:
    remedy = "try again; if that fails, check the storage, and any proxy or link on the way"
    return Unavailable(f"{path} is listed, but was not found", remedy=remedy)


def _read_part(disk: Files, path: str) -> bytes | Corrupt | None:
    """None if it is missing. Usually it has become a segment since the listing."""
    try:
        return read_file(disk, path)
    except FileNotFoundError:
        return None
    except Corrupt as error:
        return error
