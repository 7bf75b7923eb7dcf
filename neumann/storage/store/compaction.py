"""Which tables are merged, and what the layout of a snapshot is. Both depend on the log alone (R5).

Nothing here depends on time, jobs or restarts. A manifest chooses a compaction and names it while each node
merges at its own pace. The marker that names the compaction installs it.

Tables form tiers by uncompressed size; each tier is FAN times as large as the one below. FAN neighbours of
one tier are merged into one table, together with the smaller tables between them. The lowest tier goes first.
So each row is rewritten about once a tier, and a read passes fewer than FAN tables of each tier.

Only a merge that includes the oldest table drops tombstones, and deleting rows fills no tier. So, from
feature level 3, all tables are also merged once a fifth of their rows are tombstones.

These rules cannot tell how many rows were replaced. So, from feature level 4, a marker can order a full
merge, which has all tables as its inputs. The leader decides when (`node/replica/reclaiming/full_merge.py`).

A short run may end before a marker installs its compaction. The next run then finishes it: at its first
snapshot (`Checkpointer.installable_compaction`), or in its automatic restore (`restore/merging.py`). If
it is too large for that, a later run finishes it once files pile up: in its restore, or before it stops
(`node/lifecycle/overdue_merge.py`).
"""

from __future__ import annotations

from collections.abc import Iterable

from neumann.format.limits import FULL_MERGE_LEVEL
from neumann.format.manifest import Compaction, Manifest, TableRef
from neumann.format.special import Marker
from neumann.storage.machine.state import MachineState

FAN = 8
TIER_BYTES_MIN = 4 * 1024 * 1024
INPUTS_MAX = 64
PURGE_LEVEL = 3
"""The feature level from which tombstones trigger a merge."""
PURGE_ROWS_PER_TOMBSTONE = 5
PURGE_BYTES_PER_TOMBSTONE = 8 * 1024
"""Bounds the write amplification of a delete. Otherwise a busy queue beside a few large rows would rewrite
them at every snapshot."""
SMALL_MERGE_BYTES_MAX = 64 * 1024 * 1024
_MERGED_BYTES_PER_S = 100_000_000
_MERGED_ROWS_PER_S = 250_000
"""About half the speed of a merge on an idle core."""


def choose(manifest: Manifest, *, is_ordered: bool = False) -> Compaction | None:
    """The compaction that begins with this manifest; None if one is in progress or writes are paused.
    `is_ordered`: its marker orders a full merge."""
    if manifest.compaction is not None or manifest.pause is not None:
        return None
    level = manifest.feature_level
    inputs = manifest.tables if is_ordered and level >= FULL_MERGE_LEVEL else _due(manifest.tables, level)
    digests = tuple(table.digest for table in inputs)
    return Compaction(manifest.point.index, digests, level) if digests else None


def _due(tables: tuple[TableRef, ...], feature_level: int) -> tuple[TableRef, ...]:
    """The tables that are merged without an order."""
    purged = _purge(tables) if feature_level >= PURGE_LEVEL else ()
    return purged or _full_tier(tables)


def _purge(tables: tuple[TableRef, ...]) -> tuple[TableRef, ...]:
    """The oldest tables, if they have enough tombstones to pay for their merge."""
    inputs = tables[-INPUTS_MAX:]
    tombstones = sum(table.tombstones for table in inputs)
    is_due = (
        sum(table.rows for table in inputs) <= tombstones * PURGE_ROWS_PER_TOMBSTONE
        and sum(table.raw_bytes for table in inputs) <= tombstones * PURGE_BYTES_PER_TOMBSTONE
    )
    return inputs if is_due else ()


def _full_tier(tables: tuple[TableRef, ...]) -> tuple[TableRef, ...]:
    """FAN or more neighbours of the lowest tier that has so many, with the smaller tables between them."""
    tiers = [_tier(table) for table in tables]
    for tier in sorted(set(tiers)):
        first = count = 0
        for position in range(len(tiers) + 1):
            if position < len(tiers) and tiers[position] <= tier:
                count += tiers[position] == tier
                continue
            if count >= FAN:
                return tables[first:position][-INPUTS_MAX:]
            first, count = position + 1, 0
    return ()


def _tier(table: TableRef) -> int:
    tier, bytes_max = 0, TIER_BYTES_MIN
    while table.raw_bytes > bytes_max:
        tier, bytes_max = tier + 1, bytes_max * FAN
    return tier


def inputs_of(manifest: Manifest) -> list[TableRef]:
    """The tables of the compaction in progress, newest first."""
    digests = manifest.compaction.inputs if manifest.compaction is not None else ()
    return [table for table in manifest.tables if table.digest in digests]


def is_small(inputs: Iterable[TableRef]) -> bool:
    """Whether a merge of these tables is so short that a snapshot or a restore may wait for it."""
    return sum(table.raw_bytes for table in inputs) <= SMALL_MERGE_BYTES_MAX


def expected_s(inputs: Iterable[TableRef]) -> float:
    """How long a merge of these tables should take."""
    return sum(table.raw_bytes / _MERGED_BYTES_PER_S + table.rows / _MERGED_ROWS_PER_S for table in inputs)


def is_optional(manifest: Manifest) -> bool:
    """Whether only an order explains the compaction in progress. The others keep the number of tables low."""
    assert manifest.compaction is not None
    inputs, level = tuple(inputs_of(manifest)), manifest.compaction.feature_level
    return level >= FULL_MERGE_LEVEL and drops_tombstones(manifest) and _due(inputs, level) != inputs


def drops_tombstones(manifest: Manifest) -> bool:
    """Whether the compaction in progress has the oldest table, so that its tombstones hide nothing below."""
    assert manifest.compaction is not None
    return manifest.compaction.inputs[-1] == manifest.tables[-1].digest


def installs(before: Manifest, marker: Marker) -> bool:
    """Whether this marker installs the compaction in progress. If it names another one, nothing changes."""
    return before.compaction is not None and marker.compaction == before.compaction.chosen_index


def install(
    tables: tuple[TableRef, ...], compaction: Compaction, output: TableRef | None
) -> tuple[TableRef, ...]:
    """The tables, with the inputs of the compaction replaced by its output (None: no row was left)."""
    digests = [table.digest for table in tables]
    first = digests.index(compaction.inputs[0])
    end = first + len(compaction.inputs)
    assert tuple(digests[first:end]) == compaction.inputs
    return (*tables[:first], *((output,) if output else ()), *tables[end:])


def next_manifest(
    before: Manifest, state: MachineState, marker: Marker, flushed: TableRef | None, merged: TableRef | None
) -> Manifest:
    """The snapshot at a marker. `state` is the machine's state there; `before` is the previous snapshot.

    `flushed` is the table of the rows written between the two, or None if there are none. `merged` is the
    output of the compaction in progress; it is used only if the marker installs it.
    """
    assert marker.snapshot and state.applied.index > before.point.index
    tables = (flushed, *before.tables) if flushed else before.tables
    compaction = before.compaction
    if installs(before, marker):
        assert compaction is not None
        tables, compaction = install(tables, compaction, merged), None
    manifest = state.manifest(before, tables, compaction)
    is_ordered = marker.compaction == manifest.point.index
    return manifest if compaction else manifest._replace(compaction=choose(manifest, is_ordered=is_ordered))
