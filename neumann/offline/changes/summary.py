"""What happened to a table, and when: its history as a few groups of changes, and as counts over time."""

from __future__ import annotations

import heapq
import json
import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

from neumann.backup.files.repository import RepositoryFiles
from neumann.client.undo.row_change import RowChange
from neumann.env.interfaces import Env
from neumann.offline.changes.bounds import Bound, BoundLike
from neumann.offline.changes.filters import Filter, condition_text
from neumann.offline.changes.history import Query, read_history
from neumann.offline.changes.rates import steady_parts
from neumann.offline.changes.result import Extent
from neumann.offline.changes.selection import Selection
from neumann.offline.changes.tally import Series, Tally, spread
from neumann.progress import Progress

GROUPS_LISTED = 15

_BUCKETS = 120
_BUCKET_MIN_NS = 1_000_000
_SLICES = 10
"""A group whose bounds are those of the whole window is shown in this many parts."""
_SAMPLES = 10
_ENTRIES_SAMPLED = 40
_USUAL_SHARE = 0.8
_USUAL_CHARACTERS_MAX = 40


class Group(NamedTuple):
    """All changes of one kind and one set of fields after the index `since`, up to the index `until`."""

    kind: str
    fields: tuple[str, ...]
    """The top-level fields that the updates changed."""
    changes: int
    entries: int
    since: int
    until: int
    first_ns: int
    last_ns: int
    usual: dict[str, Any]
    """The new value of each field that has the same one in most samples."""
    other_tables: tuple[str, ...]
    """The other tables that the same entries wrote."""
    samples: list[RowChange]


class Bucket(NamedTuple):
    """The changes in a span of time, by kind. `since` and `until` are their bounds, or 0 without any."""

    start_ns: int
    end_ns: int
    counts: dict[str, int]
    since: int
    until: int


class TableSummary(NamedTuple):
    """The result of `summarize`."""

    table: str
    since: Bound
    until: Bound
    notes: tuple[str, ...]
    changes: int
    groups: list[Group]
    """The largest groups, oldest first."""
    omitted_groups: int
    buckets: list[Bucket]
    """Equal spans of time, from the first change to the last."""
    samples: list[RowChange]
    """A few changes of the listed groups, oldest first."""


def summarize(
    env: Env,
    files: RepositoryFiles,
    table: str,
    since: BoundLike | None = None,
    until: BoundLike = "latest",
    timeline: str = "",
    running: str = "",
    progress: Progress | None = None,
    *,
    where: Mapping[str, Any] | None = None,
    only: str | None = None,
    limit: int = GROUPS_LISTED,
) -> TableSummary:
    """Summarize what `Repository.history` yields for a table, in up to `limit` groups.

    The changes are grouped by kind and changed fields, and a group is split where its rate changes sharply.
    With the bounds of a group as `since` and `until`, that group is split further, down to single entries.
    """
    query = Query(Selection([table]), Filter(where, only), since, until, timeline, running)
    tally = Tally()
    extent = read_history(env, files, query, tally.add, progress)
    tally.finish()
    is_chosen = since is not None and until != "latest"
    found = 0

    def parts() -> Iterator[_Part]:
        nonlocal found
        for series in tally.series():
            for positions in _divide(series, extent, is_chosen):
                found += 1
                yield _part_of(series, positions)

    largest = heapq.nlargest(max(limit, 1), parts(), key=lambda part: part.changes)[:limit]
    largest.sort(key=lambda part: part.sampled[0])
    groups = [_group_of(part, table, tally, extent) for part in largest]
    buckets = _buckets(tally, extent)
    share = max(2, math.ceil(_SAMPLES / max(1, len(groups))))
    samples = [one for group in groups for one in spread(group.samples, share)]
    samples.sort(key=lambda change: change.index)
    return TableSummary(
        table,
        extent.since,
        extent.until,
        extent.notes,
        sum(sum(bucket.counts.values()) for bucket in buckets),
        groups,
        found - len(groups),
        buckets,
        list(spread(samples, _SAMPLES)),
    )


def revert_options(table: str, group: Group) -> list[str]:
    """Return the options of `neumann-admin revert` for a group. There are none for expiries, whose rows would
    expire again, or for a restore, which is undone by reverting a diff."""
    if group.kind in ("expired", "restored"):
        return []
    words = ["--from", str(group.since), "--to", str(group.until), "--table", table]
    if not group.usual:
        words += ["--only", group.kind]
    for field, value in group.usual.items():
        words += ["--where", condition_text(field, value)]
    for field in group.fields:
        words += ["--field", field]
    return words


class _Part(NamedTuple):
    """A group without its samples. `sampled` has indexes of its entries, including the first and the last."""

    kind: str
    fields: tuple[str, ...]
    changes: int
    entries: int
    first_ns: int
    last_ns: int
    sampled: Sequence[int]


def _divide(series: Series, extent: Extent, is_chosen: bool) -> list[range]:
    """`is_chosen` tells that the user gave both bounds. If they are close together, or are those of a part,
    then the user is looking into it."""
    parts = steady_parts(series.times_ns, series.sizes, series.marks)
    since, until = extent.since.index, extent.until.index
    fills_window = len(parts) == 1 and (series.indexes[0] - 1, series.indexes[-1]) == (since, until)
    if not is_chosen or not (fills_window or until - since <= _SLICES):
        return parts
    entries = len(series.indexes)
    edges = sorted({number * entries // _SLICES for number in range(_SLICES + 1)})
    return [range(start, stop) for start, stop in pairwise(edges)]


def _part_of(series: Series, positions: range) -> _Part:
    return _Part(
        series.kind,
        series.fields,
        sum(series.sizes[positions.start : positions.stop]),
        len(positions),
        series.times_ns[positions[0]],
        series.times_ns[positions[-1]],
        [series.indexes[position] for position in spread(positions, _ENTRIES_SAMPLED)],
    )


def _group_of(part: _Part, table: str, tally: Tally, extent: Extent) -> Group:
    first, last = part.sampled[0], part.sampled[-1]
    samples = tally.samples(part.kind, part.fields, part.sampled, extent.cluster_id)
    return Group(
        part.kind,
        part.fields,
        part.changes,
        part.entries,
        _index_before(part.kind, first, extent),
        last,
        part.first_ns,
        part.last_ns,
        _usual_values(part.fields, samples),
        tuple(sorted(tally.tables(part.kind, part.fields, first, last) - {table})),
        list(spread(samples, _SAMPLES)),
    )


def _index_before(kind: str, index: int, extent: Extent) -> int:
    """A restore does not continue the entry before its own, but the state that it replaced."""
    return extent.since.index if kind == "restored" else index - 1


def _usual_values(fields: Sequence[str], samples: Sequence[RowChange]) -> dict[str, Any]:
    rows = [one.after.value for one in samples if one.after and isinstance(one.after.value, dict)]
    usual = {}
    for field in fields:
        texts = Counter(json.dumps(row[field]) for row in rows if field in row and _is_short(row[field]))
        for text, count in texts.most_common(1):
            if count >= _USUAL_SHARE * len(samples) and "=" not in field:  # --where ends a field at "="
                usual[field] = json.loads(text)
    return usual


def _is_short(value: object) -> bool:
    if isinstance(value, str):
        return len(value) <= _USUAL_CHARACTERS_MAX
    return value is None or (isinstance(value, int | float) and math.isfinite(value))


def _buckets(tally: Tally, extent: Extent) -> list[Bucket]:
    if (times_ns := tally.times_ns()) is None:
        return []
    first_ns, last_ns = times_ns
    width_ns = max(_BUCKET_MIN_NS, (last_ns - first_ns) // _BUCKETS + 1)
    buckets = [Bucket(start, start + width_ns, {}, 0, 0) for start in range(first_ns, last_ns + 1, width_ns)]
    for number, kind, changes, first, last in tally.by_time(first_ns, width_ns):
        bucket = buckets[number]
        since = _index_before(kind, first, extent)
        buckets[number] = bucket._replace(
            counts={**bucket.counts, kind: changes},
            since=min(bucket.since, since) if bucket.counts else since,
            until=max(bucket.until, last),
        )
    return buckets
