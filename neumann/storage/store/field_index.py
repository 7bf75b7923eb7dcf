"""The positions of a table's rows (format/find.py), sorted in memory."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator, Sequence

from neumann.format.find import Field, Query, position_of

_CHUNK_ITEMS_MAX = 2048
_ITEM_BYTES = 52
"""The memory of an item besides its data: object header, padding, and its slot in a list."""


class FieldIndex:
    """It has each row twice: by position for queries, and by key to find the position that a write replaces.

    The second is not a dictionary, because resizing a large one would block the event loop."""

    def __init__(self, fields: Sequence[Field]) -> None:
        self.rows = 0
        self.size_bytes = 0
        self._fields = fields
        self._positions = _SortedBytes()
        self._by_key = _SortedBytes()

    def add(self, key: str, packed: bytes) -> None:
        """Add a row whose key is not in the index."""
        position = position_of(self._fields, key, packed)
        sort_keys, _, encoded_key = position.rpartition(b"\0")
        self._positions.add(position)
        self._by_key.add(encoded_key + b"\0" + sort_keys)
        self.rows += 1
        self.size_bytes += 2 * (len(position) + _ITEM_BYTES)

    def replace(self, key: str, packed: bytes | None) -> None:
        """Follow a put, or a delete if `packed` is None."""
        encoded_key = key.encode()
        for old in self._by_key.between(encoded_key + b"\0", encoded_key + b"\1", 1):
            _, _, sort_keys = old.partition(b"\0")
            self._by_key.remove(old)
            self._positions.remove(sort_keys + b"\0" + encoded_key)
            self.rows -= 1
            self.size_bytes -= 2 * (len(old) + _ITEM_BYTES)
        if packed is not None:
            self.add(key, packed)

    def select(self, query: Query, limit: int) -> list[bytes]:
        """Return the first positions of a query, in its direction."""
        return self._positions.between(query.low, query.high, limit, query.reverse)

    def count(self, query: Query) -> int:
        return self._positions.count(query.low, query.high)

    def release_some(self) -> bool:
        """Free a part of an index that is no longer used, and return whether there was one."""
        return self._positions.release_chunk() or self._by_key.release_chunk()


class _SortedBytes:
    """A sorted list in chunks, so that an insertion moves few items. `_floors` has a lower bound for each."""

    def __init__(self) -> None:
        self._chunks: list[list[bytes]] = [[]]
        self._floors = [b""]

    def add(self, item: bytes) -> None:
        number = bisect_right(self._floors, item) - 1
        chunk = self._chunks[number]
        insort(chunk, item)
        if len(chunk) > _CHUNK_ITEMS_MAX:
            half = len(chunk) // 2
            self._chunks[number : number + 1] = chunk[:half], chunk[half:]
            self._floors.insert(number + 1, chunk[half])

    def remove(self, item: bytes) -> None:
        number = bisect_right(self._floors, item) - 1
        chunk = self._chunks[number]
        del chunk[bisect_left(chunk, item)]
        if number and not chunk:
            del self._chunks[number]
            del self._floors[number]

    def between(self, low: bytes, high: bytes, limit: int, reverse: bool = False) -> list[bytes]:
        items: list[bytes] = []
        for chunk, start, stop in self._parts(low, high, reverse):
            wanted = min(limit - len(items), stop - start)
            items += reversed(chunk[stop - wanted : stop]) if reverse else chunk[start : start + wanted]
            if len(items) == limit:
                break
        return items

    def count(self, low: bytes, high: bytes) -> int:
        return sum(stop - start for _, start, stop in self._parts(low, high, False))

    def release_chunk(self) -> bool:
        if not self._chunks:
            return False
        self._chunks.pop()
        return True

    def _parts(self, low: bytes, high: bytes, reverse: bool) -> Iterator[tuple[list[bytes], int, int]]:
        """Yield each chunk that overlaps [low, high), with the bounds of the overlap."""
        if low >= high:
            return
        first = bisect_right(self._floors, low) - 1
        last = bisect_right(self._floors, high, first) - 1
        numbers = range(first, last + 1)
        for number in reversed(numbers) if reverse else numbers:
            chunk = self._chunks[number]
            start = bisect_left(chunk, low) if number == first else 0
            stop = bisect_left(chunk, high, start) if number == last else len(chunk)
            yield chunk, start, stop
