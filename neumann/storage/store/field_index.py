"""The positions of a table's rows (format/find.py), sorted in memory."""

from __future__ import annotations

import heapq
from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import chain, islice, repeat
from typing import Any

from neumann.format.find import END, Field, Query, value_of, values_of
from neumann.format.mistakes import has_traits, traits_in
from neumann.format.one_of import NO_PREFIXES, Prefixes
from neumann.format.sort_keys import FIRST_VALUE

_CHUNK_ITEMS_MAX = 2048
_ITEM_BYTES = 52
"""The memory of an item besides its data: object header, padding, and its slot in a list."""
_SORTED_ITEMS = 8192
"""About so many items are sorted in one step of a bulk load, which takes a few milliseconds."""
_SAMPLE_STRIDE = 128


class FieldIndex:
    """It has each row twice: by position for queries, and by key to find the position that a write replaces.

    The second is not a dictionary, because resizing a large one would block the event loop. Its items are the
    key, a NUL, the traits (format/mistakes.py) and the sort keys. The traits are one byte for each field, or
    none if no field can have any."""

    def __init__(self, fields: Sequence[Field]) -> None:
        self.rows = 0
        self.size_bytes = 0
        self._fields = fields
        self._traits_bytes = len(fields) if any(map(has_traits, fields)) else 0
        self._rows_by_traits = Counter[bytes]()
        self._positions = _SortedBytes()
        self._by_key = _SortedBytes()
        self._loaded = _Sorter()

    def load(self, keys: Sequence[str], packed: Sequence[bytes]) -> None:
        """Add rows in bulk. The keys ascend from call to call, and `finish_load` must follow the last."""
        values = values_of(packed)
        columns = [field.sort_keys_in(values) for field in self._fields]
        sort_keys = columns[0] if len(columns) == 1 else list(map(b"".join, zip(*columns, strict=True)))
        details = sort_keys
        if self._traits_bytes:
            traits = list(map(self._traits_of, values, zip(*columns, strict=True)))
            self._rows_by_traits.update(traits)
            details = list(map(bytes.__add__, traits, sort_keys))
        encoded_keys = list(map(str.encode, keys))
        by_key = list(map(b"\0".join, zip(encoded_keys, details, strict=True)))
        self._by_key.extend(by_key)
        self._loaded.add(list(map(b"\0".join, zip(sort_keys, encoded_keys, strict=True))))
        self.rows += len(by_key)
        self.size_bytes += 2 * (sum(map(len, by_key)) + len(by_key) * _ITEM_BYTES)

    def finish_load(self) -> Iterator[None]:
        """Sort the loaded rows, in short steps."""
        for positions in self._loaded.ascending():
            self._positions.extend(positions)
            yield

    def add(self, key: str, packed: bytes) -> None:
        """Add a row whose key is not in the index."""
        value = value_of(packed)
        each = [field.sort_key_in(value) for field in self._fields]
        sort_keys = b"".join(each)
        traits = self._traits_of(value, each) if self._traits_bytes else b""
        encoded_key = key.encode()
        item = encoded_key + b"\0" + traits + sort_keys
        self._positions.add(sort_keys + b"\0" + encoded_key)
        self._by_key.add(item)
        self._count(item, traits, 1)

    def replace(self, key: str, packed: bytes | None) -> None:
        """Follow a put, or a delete if `packed` is None."""
        encoded_key = key.encode()
        for old in self._by_key.between(encoded_key + b"\0", encoded_key + b"\1", 1):
            _, _, details = old.partition(b"\0")
            self._by_key.remove(old)
            self._positions.remove(details[self._traits_bytes :] + b"\0" + encoded_key)
            self._count(old, details[: self._traits_bytes], -1)
        if packed is not None:
            self.add(key, packed)

    def select(self, query: Query, limit: int, one_of: Prefixes = NO_PREFIXES) -> list[bytes]:
        """Return the first merged positions of a query, in its direction."""
        if not one_of:
            return self._positions.between(query.low, query.high, limit, query.reverse)
        ranges = [
            map(one_of.merged, self._positions.iterate(part.low, part.high, query.reverse))
            for part in one_of.queries(query)
        ]
        return list(islice(heapq.merge(*ranges, reverse=query.reverse), limit))

    def count(self, query: Query, one_of: Prefixes = NO_PREFIXES) -> int:
        return sum(self._positions.count(part.low, part.high) for part in one_of.queries(query))

    def types_after(self, prefixes: Sequence[bytes]) -> bytes:
        """Return the lowest and the highest type that follows each prefix, apart from None and missing."""
        types = {
            position[len(prefix)]
            for prefix in prefixes
            for reverse in (False, True)
            for position in self._positions.between(prefix + FIRST_VALUE, prefix + END, 1, reverse)
        }
        return bytes(sorted(types))

    def has_trait(self, field: int, trait: int) -> bool:
        """Return whether the field with this number has a trait in any row."""
        return any(traits[field] & trait for traits in self._rows_by_traits)

    def release_some(self) -> bool:
        """Free a part of an index that is no longer used, and return whether there was one."""
        return self._loaded.release_run() or self._positions.release_chunk() or self._by_key.release_chunk()

    def _traits_of(self, value: Any, sort_keys: Sequence[bytes]) -> bytes:
        return bytes(map(traits_in, self._fields, repeat(value), sort_keys))

    def _count(self, item: bytes, traits: bytes, change: int) -> None:
        self.rows += change
        self.size_bytes += change * 2 * (len(item) + _ITEM_BYTES)
        if traits:
            self._rows_by_traits[traits] += change
            if not self._rows_by_traits[traits]:
                del self._rows_by_traits[traits]


class _Sorter:
    """A sample sort, because one sort of all items would block the event loop, and insertions are slow.

    It sorts the items in runs as they come. Samples of the runs then divide the order into parts of about
    equal size, and each part is merged from its slices of all runs."""

    def __init__(self) -> None:
        self._runs: list[list[bytes]] = []
        self._unsorted: list[bytes] = []

    def add(self, items: list[bytes]) -> None:
        self._unsorted += items
        if len(self._unsorted) >= _SORTED_ITEMS:
            self._end_run()

    def ascending(self) -> Iterator[list[bytes]]:
        """Yield all items in order, in parts."""
        self._end_run()
        runs = self._runs
        # With the same offset in each run, the samples would cluster.
        samples = (run[number % _SAMPLE_STRIDE :: _SAMPLE_STRIDE] for number, run in enumerate(runs))
        step = _SORTED_ITEMS // _SAMPLE_STRIDE
        starts = [0] * len(runs)
        for bound in [*sorted(chain.from_iterable(samples))[step::step], None]:
            part: list[bytes] = []
            for number, run in enumerate(runs):
                stop = len(run) if bound is None else bisect_left(run, bound, starts[number])
                part += run[starts[number] : stop]
                starts[number] = stop
            part.sort()
            yield part
        while self.release_run():
            yield []

    def release_run(self) -> bool:
        if not self._runs:
            return False
        self._runs.pop()
        return True

    def _end_run(self) -> None:
        self._runs.append(sorted(self._unsorted))
        self._unsorted = []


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

    def extend(self, items: list[bytes]) -> None:
        """Add ascending items that follow all others. The chunks keep space for insertions."""
        size = _CHUNK_ITEMS_MAX // 2
        for start in range(0, len(items), size):
            self._chunks.append(items[start : start + size])
            self._floors.append(items[start])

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

    def iterate(self, low: bytes, high: bytes, reverse: bool) -> Iterator[bytes]:
        """`between` for a caller that does not know how many items it needs."""
        for chunk, start, stop in self._parts(low, high, reverse):
            for number in reversed(range(start, stop)) if reverse else range(start, stop):
                yield chunk[number]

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
