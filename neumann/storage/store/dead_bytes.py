"""Estimates how much of the table files a full merge would free, from a sample of fixed size.

A row is dead if it is a tombstone, or if a newer table file has the same key. The sample picks bytes of the
files, not rows, so a few large dead rows weigh as much as the disk space that they take.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import accumulate
from typing import NamedTuple

from neumann.env.interfaces import Entropy
from neumann.format.manifest import TableRef
from neumann.format.table import fingerprint_of, stored_weight
from neumann.storage.store.table_reader import Table

SAMPLES = 128
"""The standard error is at most 4.4% of the table files. A sample costs about two block reads."""
_RESOLUTION = 2**32
_MARGIN_ERRORS = 3


class Estimate(NamedTuple):
    """The sampled table files, their size on disk, and how many of the samples were dead."""

    tables: frozenset[TableRef] = frozenset()
    total_bytes: int = 0
    dead_samples: int = 0
    samples: int = SAMPLES

    @property
    def dead_bytes(self) -> int:
        """What a merge of these files is expected to free."""
        return self.total_bytes * self.dead_samples // self.samples

    @property
    def dead_bytes_min(self) -> int:
        """What it frees even if the sample was unlucky."""
        error = math.sqrt(1 + self.dead_samples * (self.samples - self.dead_samples) / self.samples)
        return max(0, int(self.total_bytes * (self.dead_samples - _MARGIN_ERRORS * error) / self.samples))


def draw_points(entropy: Entropy) -> list[float]:
    """Where to sample: one random point in each of SAMPLES equal parts of [0, 1)."""
    return [(part + entropy.randrange(_RESOLUTION) / _RESOLUTION) / SAMPLES for part in range(SAMPLES)]


def estimate(tables: Sequence[Table], points: Sequence[float]) -> Estimate:
    """Sample these table files, which come newest first. This blocks on the disk."""
    if not tables:
        return Estimate()
    starts = [0, *accumulate(table.file_bytes for table in tables)]
    dead_samples = 0
    for point in points:
        offset = point * starts[-1]
        number = bisect_right(starts, offset) - 1
        key, value = _row_at(tables[number], (offset - starts[number]) / tables[number].file_bytes)
        dead_samples += value is None or _is_in_any(tables[:number], key)
    return Estimate(frozenset(table.ref for table in tables), starts[-1], dead_samples)


def _row_at(table: Table, fraction: float) -> tuple[str, bytes | None]:
    rows, fraction_of_block = table.block_at(fraction)
    ends = list(accumulate(map(stored_weight, rows.keys, rows.values)))
    position = bisect_left(ends, fraction_of_block * ends[-1])
    return rows.keys[position], rows.values[position]


def _is_in_any(tables: Sequence[Table], key: str) -> bool:
    """Unlike `get`, `get_many` displaces no block in the cache."""
    marks = [fingerprint_of(key)]
    return any(any(table.get_many([key], marks)) for table in tables)
