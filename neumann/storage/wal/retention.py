"""PURE: how much of the log may be dropped (R7)."""

from __future__ import annotations

from collections.abc import Sequence

from neumann.storage.wal.segment import SegmentInfo

RECENT_BYTES = 16 * 1024 * 1024
"""The byte limit never cuts into this much of the newest log, which is the history of watches."""


def entries_within(segments: Sequence[SegmentInfo], bytes_max: int) -> int:
    """How many of the newest entries fit into `bytes_max`, in complete segments. More if those segments hold
    less than RECENT_BYTES."""
    kept_bytes, first_index = 0, segments[-1].last_index + 1
    for segment in reversed(segments):
        if kept_bytes >= RECENT_BYTES and kept_bytes + segment.bytes > bytes_max:
            break
        kept_bytes, first_index = kept_bytes + segment.bytes, segment.first_index
    return segments[-1].last_index + 1 - first_index


def unneeded_through(snapshot_index: int, archived_through: int | None) -> int:
    """The index up to which this node's log is not needed. Up to there the newest published snapshot covers
    it and, if archiving is on (None: off), so does the archive."""
    return snapshot_index if archived_through is None else min(snapshot_index, archived_through)


def retain(
    segments: Sequence[SegmentInfo],
    snapshot_index: int,
    archived_through: int | None,
    retain_entries: int,
    pinned_index: int | None = None,
) -> int:
    """The index up to which the log may be dropped: the end of a sealed segment, or the index before the
    first one.

    The log is never dropped beyond the newest published snapshot, beyond `archived_through` if archiving is
    on (None: off), or beyond `pinned_index` (a reader still needs what follows it). At least `retain_entries`
    entries stay, and so does the open segment.
    """
    assert segments and retain_entries >= 0
    unneeded = unneeded_through(snapshot_index, archived_through)
    limit = min(unneeded, segments[-1].last_index - retain_entries)
    if pinned_index is not None:
        limit = min(limit, pinned_index)
    dropped = segments[0].first_index - 1
    for segment in segments[:-1]:
        if not segment.sealed or segment.last_index > limit:
            break
        dropped = segment.last_index
    return dropped
