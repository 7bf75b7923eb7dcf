"""Summarizes a history as a few groups of similar changes, and as counts over time.

`neumann-admin history` and the web console show a summary, so that an operator can find an incident.
`summarize` counts the changes (tally.py), groups them, and adds a histogram and samples. `revert_options` and
`writer_options` then give the options of the revert that undoes a group, or all that a writer did.
"""

from __future__ import annotations

import heapq
import json
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice, pairwise
from typing import Any, NamedTuple

from neumann.backup.files.repository import RepositoryFiles
from neumann.client.undo.conditions import condition_text, is_field_name, match_key
from neumann.client.undo.fields import MISSING, value_at
from neumann.client.undo.row_change import RowChange
from neumann.env.interfaces import Env
from neumann.format import values
from neumann.format.times import NS_PER_S
from neumann.offline.changes.bounds import Bound
from neumann.offline.changes.field_tally import FieldTally, FrequentValue
from neumann.offline.changes.filters import Filter
from neumann.offline.changes.history import FIELDS_NAMED, read_history
from neumann.offline.changes.log_window import Query
from neumann.offline.changes.rates import steady_parts
from neumann.offline.changes.result import Extent
from neumann.offline.changes.steps import NO_STEPS, Steps
from neumann.offline.changes.tally import Likeness, Series, Tally, spread

GROUPS_LISTED = 15
VALUES_LISTED = 8

_BUCKETS = 120
"""The most intervals in the histogram."""
_BUCKET_MIN_NS = 1_000_000
_SLICES = 10
"""A series that the user zooms in on is shown in up to this many parts (see `_divide`)."""
_SAMPLES = 10
_ENTRIES_SAMPLED = 40
_USUAL_SHARE = 0.8
"""The share of a group's samples that must have a value for it to count as usual."""
_USUAL_CHARACTERS_MAX = 40
_BURST_CHANGES_PER_S = 10
"""A period with at least this rate is a burst."""
_TINY_SHARE = 0.05
"""A value with less than this share of a burst's changes may have repeated by chance."""
_STANDOUT_FACTOR = 5
"""A value stands out if it is this many times as frequent as any value that is not listed."""


class Group(NamedTuple):
    """All changes that are alike after the index `since`, up to the index `until`.

    Attributes:
        likeness: The table, writer, kind and changed fields that the changes share.
        entries: The number of log entries that made the changes.
        may_be_older: Whether such changes seem to have been under way before the log that was read.
        usual: The new value of each field that has the same one in most samples. In the summary of a field,
            all changes of the group have that value, and a group without one has all of its program's changes
            within its bounds.
        other_tables: The other tables that the same entries wrote.
        includes_others: Whether it includes the groups of its program's frequent values or periods.
        is_period: In the summary of a field, whether it has only one period of its program's changes, such as
            a burst.
    """

    likeness: Likeness
    changes: int
    entries: int
    since: int
    until: int
    first_ns: int
    last_ns: int
    may_be_older: bool
    usual: dict[str, Any]
    other_tables: tuple[str, ...]
    samples: list[RowChange]
    includes_others: bool = False
    is_period: bool = False


@dataclass(slots=True)
class Omitted:
    """The groups of one table and kind that a summary leaves out."""

    table: str
    kind: str
    fields: list[str]
    has_more_fields: bool = False
    groups: int = 0
    changes: int = 0

    def add(self, fields: Sequence[str], changes: int) -> None:
        """Count one more group, with its changed fields and its number of changes."""
        named = sorted({*self.fields, *fields})
        self.fields = named[:FIELDS_NAMED]
        self.has_more_fields |= len(named) > FIELDS_NAMED
        self.groups += 1
        self.changes += changes


class Bucket(NamedTuple):
    """One interval of the histogram, with its changes counted by kind.

    They are after the index `since`, up to the index `until`. Both are 0 if there are no changes.
    """

    start_ns: int
    end_ns: int
    counts: dict[str, int]
    since: int
    until: int


class Summary(NamedTuple):
    """The result of `summarize`. The bounds, notes and warnings are as in `RowChanges`.

    Attributes:
        tables: The tables of the query. Empty if it names none.
        filter: The filter of the query.
        changes: The number of all selected changes, including the omitted ones.
        groups: The largest groups, oldest first. For a field, the groups of each program, the busiest one
            first.
        omitted: The totals of the groups that are not listed.
        buckets: The histogram: equal intervals of time, from the first change to the last.
        samples: A few changes of the listed groups, oldest first.
    """

    tables: Sequence[str]
    filter: Filter
    since: Bound
    until: Bound
    notes: tuple[str, ...]
    warnings: tuple[str, ...]
    changes: int
    groups: list[Group]
    omitted: list[Omitted]
    buckets: list[Bucket]
    samples: list[RowChange]


def summarize(
    env: Env, files: RepositoryFiles, query: Query, steps: Steps = NO_STEPS, limit: int | None = None
) -> Summary:
    """Summarize what `Repository.history` yields, in up to `limit` groups.

    The changes are grouped by table, program, kind and changed fields, and by run if the query names runs.
    A group is split where its rate changes sharply. With the bounds of a group as `since` and `until`, that
    group is split further, down to single entries.

    If the query has a field, each program instead has a group for up to `limit` frequent new values, and for
    as many periods if its rate changes sharply. A last group has all its changes, unless the values suffice.
    Without a `limit`, values that repeat only by chance within a burst have no group.
    """
    writers, field = query.filter.writers, query.filter.field
    tally = Tally(writers) if field is None else FieldTally(writers, field)
    extent = read_history(env, files, query, tally.add, steps)
    tally.flush()

    omitted: list[Omitted] = []
    if isinstance(tally, FieldTally):
        groups = _groups_of_field(tally, extent, limit)
    else:
        groups, omitted = _largest_groups(tally, extent, limit or GROUPS_LISTED, query.has_both_bounds)
    buckets = _buckets(tally, extent)

    # Take samples from every group, and then thin them out evenly.
    samples_per_group = max(2, math.ceil(_SAMPLES / max(1, len(groups))))
    samples = [sample for group in groups for sample in spread(group.samples, samples_per_group)]
    samples.sort(key=lambda change: change.index)

    return Summary(
        tables=query.selection.tables or (),
        filter=query.filter,
        since=extent.since,
        until=extent.until,
        notes=extent.notes,
        warnings=extent.warnings,
        changes=sum(sum(bucket.counts.values()) for bucket in buckets),
        groups=groups,
        omitted=omitted,
        buckets=buckets,
        samples=list(spread(samples, _SAMPLES)),
    )


def revert_options(summary: Summary, group: Group) -> list[str]:
    """Return the options of `neumann-admin revert` that select exactly the changes of a group.

    If the query had a `where`, the caller must add that. For the summary of a field, it must add the query's
    `changed` too.

    There are no options for expiries, whose rows would expire again, for a restore, which is undone by
    reverting a diff, or for a field that --changed cannot name.
    """
    table, writer, kind, fields = group.likeness
    if writer is None or kind == "expired" or any(not field or "\0" in field for field in fields):
        return []

    words = _scope_options(group.since, group.until, [table], [writer])
    if (field := summary.filter.field) is not None:
        if group.usual and field not in summary.filter.where_fields:
            words += ["--where", condition_text(field, values.plain(group.usual[field]))]
        return [*words, "--field", field]
    if kind != "updated":
        return [*words, "--only", kind]
    return [*words, *_repeated("--changed", fields or [""])]


def writer_options(summary: Summary) -> list[str]:
    """Return the options that select all that the summary's writers did, or none if it has no writers."""
    writers, field = summary.filter.writers, summary.filter.field
    if not writers or not summary.changes:
        return []
    words = _scope_options(summary.since.index, summary.until.index, summary.tables, writers)
    return words if field is None else [*words, "--field", field]


def _scope_options(since: int, until: int, tables: Sequence[str], writers: Sequence[str]) -> list[str]:
    bounds = ["--from", str(since), "--to", str(until)]
    return [*bounds, *_repeated("--table", tables), *_repeated("--writer", writers)]


def _repeated(option: str, arguments: Sequence[str]) -> list[str]:
    return [word for argument in arguments for word in (option, argument)]


class _Part(NamedTuple):
    """Consecutive entries of a series: a candidate for a `Group`, whose samples are not loaded yet.

    `sampled` has the indexes of evenly spaced entries, including the first and the last.
    """

    likeness: Likeness
    changes: int
    entries: int
    first_ns: int
    last_ns: int
    may_be_older: bool
    sampled: Sequence[int]

    @property
    def first_index(self) -> int:
        return self.sampled[0]

    @property
    def last_index(self) -> int:
        return self.sampled[-1]


def _largest_groups(
    tally: Tally, extent: Extent, limit: int, has_both_bounds: bool
) -> tuple[list[Group], list[Omitted]]:
    """Return the `limit` groups with the most changes, oldest first, and the totals of all others."""
    parts = (
        _part_of(series, positions, extent.since)
        for series in tally.series()
        for positions in _divide(series, extent, has_both_bounds)
    )

    # A min-heap keeps the largest parts so far. Among equals, the part that came last is dropped first.
    largest: list[tuple[int, int, _Part]] = []
    omitted: dict[tuple[str, str], Omitted] = {}
    for number, part in enumerate(parts):
        heapq.heappush(largest, (part.changes, -number, part))
        if len(largest) > limit:
            changes, _, smallest = heapq.heappop(largest)
            table, _, kind, fields = smallest.likeness
            omitted.setdefault((table, kind), Omitted(table, kind, [])).add(fields, changes)

    listed = [part for _, _, part in sorted(largest, reverse=True)]
    listed.sort(key=lambda part: part.first_index)
    return [_group_of(part, tally, extent) for part in listed], [omitted[key] for key in sorted(omitted)]


def _groups_of_field(tally: FieldTally, extent: Extent, limit: int | None) -> list[Group]:
    """Return the groups of each program that updated the field, the busiest program first."""
    programs = [
        (sum(series.sizes), _groups_of_program(series, tally, extent, limit)) for series in tally.series()
    ]
    return [group for _, groups in sorted(programs, key=lambda program: -program[0]) for group in groups]


def _groups_of_program(series: Series, tally: FieldTally, extent: Extent, limit: int | None) -> list[Group]:
    """Return the groups of one series: its frequent values, its periods, and, if needed, its total."""
    part = _part_of(series, range(len(series.indexes)), extent.since)
    whole = _group_of(part, tally, extent)._replace(usual={})
    periods = [
        _part_of(series, positions, extent.since)
        for positions in _divide(series, extent, has_both_bounds=False)
    ]

    # One group for each frequent value, which takes the samples with that value.
    repeated = tally.frequent_values(part.likeness)
    frequent_values = list(islice(repeated, limit)) if limit else _notable_values(repeated, periods)
    unused_samples = _samples_by_value(part, tally, extent)
    groups: list[Group] = []
    for frequent in frequent_values:
        samples = unused_samples.pop(match_key(frequent.value), None)
        if not samples:
            samples = [frequent.sample.public(extent.cluster_id)]
        groups.append(_group_of_value(whole, frequent, samples))

    # One group for each of the largest periods.
    listed_periods = _listed_periods(periods, [whole, *groups], limit or VALUES_LISTED)
    for period in listed_periods:
        groups.append(_group_of(period, tally, extent)._replace(usual={}, is_period=True))

    # The total. The changes that no value's group shows are its most useful samples.
    values_cover_all = sum(frequent.changes for frequent in frequent_values) >= whole.changes
    if listed_periods or not values_cover_all:
        samples = sorted(chain(*unused_samples.values()), key=lambda change: change.index) or whole.samples
        groups.append(whole._replace(samples=list(spread(samples, _SAMPLES)), includes_others=bool(groups)))
    return groups


def _samples_by_value(part: _Part, tally: FieldTally, extent: Extent) -> dict[object, list[RowChange]]:
    """Return the samples of a part by the `match_key` of the field's new value, under None without one."""
    samples: dict[object, list[RowChange]] = {}
    for sample in tally.samples(part.likeness, part.sampled, extent.cluster_id):
        value = value_at(sample.after and sample.after.value, (tally.field,))
        key = None if value is MISSING else match_key(value)
        samples.setdefault(key, []).append(sample)
    return samples


def _listed_periods(periods: Sequence[_Part], groups: Sequence[Group], limit: int) -> list[_Part]:
    """Return the largest periods, oldest first, except single changes and duplicates of `groups`."""
    shown = {(group.since + 1, group.until, group.changes) for group in groups}
    candidates = (
        period
        for period in periods
        if period.changes > 1 and (period.first_index, period.last_index, period.changes) not in shown
    )
    return sorted(
        heapq.nlargest(limit, candidates, key=lambda period: period.changes),
        key=lambda period: period.first_index,
    )


def _notable_values(repeated: Iterator[FrequentValue], periods: Sequence[_Part]) -> list[FrequentValue]:
    """Return the most frequent values, without those that a loop over many rows repeats by chance.

    A value that stands out stays however small its share is: it may be the one mistake of a migration."""
    frequent = list(islice(repeated, VALUES_LISTED))
    # The most frequent value that is not listed shows how often values repeat by chance.
    by_chance = next((value.changes for value in repeated), 1)
    bursts = [
        period
        for period in periods
        if period.changes * NS_PER_S >= _BURST_CHANGES_PER_S * (period.last_ns - period.first_ns)
    ]

    def has_tiny_share(value: FrequentValue) -> bool:
        return any(
            burst.first_index <= index <= burst.last_index and value.changes < _TINY_SHARE * burst.changes
            for burst in bursts
            for index in (value.first_index, value.last_index)
        )

    return [
        value
        for value in frequent
        if value.changes >= _STANDOUT_FACTOR * by_chance or not has_tiny_share(value)
    ]


def _group_of_value(whole: Group, frequent: FrequentValue, samples: list[RowChange]) -> Group:
    """Return the group of the changes in `whole` that set the field to one frequent value."""
    since = frequent.first_index - 1
    return Group(
        likeness=whole.likeness,
        changes=frequent.changes,
        entries=frequent.entries,
        since=since,
        until=frequent.last_index,
        first_ns=frequent.first_ns,
        last_ns=frequent.last_ns,
        may_be_older=whole.may_be_older and since == whole.since,
        usual=dict.fromkeys(whole.likeness.fields, frequent.value),
        # The tally knows the other tables only for a whole series. The preview of a revert finds them all.
        other_tables=whole.other_tables if frequent.entries == whole.entries else (),
        samples=list(spread(samples, _SAMPLES)),
    )


def _divide(series: Series, extent: Extent, has_both_bounds: bool) -> list[range]:
    """Divide a series into ranges of positions, normally where its rate changes.

    If the user gave both bounds, and they are close together or are exactly those of a steady series, then
    the user is zooming in. The series is then cut into equal slices instead.
    """
    parts = steady_parts(series.times_ns, series.sizes, series.value_hashes)
    since, until = extent.since.index, extent.until.index
    fills_window = len(parts) == 1 and (series.indexes[0] - 1, series.indexes[-1]) == (since, until)
    is_zooming_in = has_both_bounds and (fills_window or until - since <= _SLICES)
    if not is_zooming_in:
        return parts

    entries = len(series.indexes)
    edges = sorted({number * entries // _SLICES for number in range(_SLICES + 1)})
    return [range(start, stop) for start, stop in pairwise(edges)]


def _part_of(series: Series, positions: range, start: Bound) -> _Part:
    """Return the part of a series at these positions. `start` is the start of the window."""
    return _Part(
        likeness=series.likeness,
        changes=sum(series.sizes[positions.start : positions.stop]),
        entries=len(positions),
        first_ns=series.times_ns[positions[0]],
        last_ns=series.times_ns[positions[-1]],
        may_be_older=_may_be_older(start, series, positions),
        sampled=[series.indexes[position] for position in spread(positions, _ENTRIES_SAMPLED)],
    )


def _may_be_older(start: Bound, series: Series, positions: range) -> bool:
    """Return whether a part may have begun before `start`, the start of the window.

    It may if the quiet time before it is too short, compared with its own pauses, to show that it began
    later.
    """
    if positions.start or not start.index or series.likeness.writer is None:
        return False

    times_ns = series.times_ns[: positions.stop]
    longest_ns = max((later - earlier for earlier, later in pairwise(times_ns)), default=0)
    return series.indexes[0] == start.index + 1 or times_ns[0] - start.time_ns <= 2 * longest_ns


def _group_of(part: _Part, tally: Tally, extent: Extent) -> Group:
    """Complete a part to a group, with the samples and the other tables from the tally."""
    samples = tally.samples(part.likeness, part.sampled, extent.cluster_id)
    tables = tally.tables(part.likeness, part.first_index, part.last_index)
    return Group(
        likeness=part.likeness,
        changes=part.changes,
        entries=part.entries,
        since=_index_before(part.likeness.kind, part.first_index, extent),
        until=part.last_index,
        first_ns=part.first_ns,
        last_ns=part.last_ns,
        may_be_older=part.may_be_older,
        usual=_usual_values(part.likeness.fields, samples),
        other_tables=tuple(sorted(tables - {part.likeness.table})),
        samples=list(spread(samples, _SAMPLES)),
    )


def _index_before(kind: str, index: int, extent: Extent) -> int:
    """Return the index of the state before a change of this kind at `index`."""
    # A restore does not continue the entry before its own, but the state that it replaced.
    return extent.since.index if kind == "restored" else index - 1


def _usual_values(fields: Sequence[str], samples: Sequence[RowChange]) -> dict[str, Any]:
    """Return the new value of each field that has the same short value in most samples."""
    rows = [sample.after.value for sample in samples if sample.after and isinstance(sample.after.value, dict)]
    usual = {}
    for field in fields:
        texts = Counter(json.dumps(row[field]) for row in rows if field in row and _is_short(row[field]))
        for text, count in texts.most_common(1):
            if count >= _USUAL_SHARE * len(samples) and is_field_name(field):
                usual[field] = json.loads(text)
    return usual


def _is_short(value: object) -> bool:
    if isinstance(value, str):
        return len(value) <= _USUAL_CHARACTERS_MAX
    return value is None or (isinstance(value, int | float) and math.isfinite(value))


def _buckets(tally: Tally, extent: Extent) -> list[Bucket]:
    """Return the histogram: equal intervals of time from the first change to the last."""
    if (times_ns := tally.times_ns()) is None:
        return []

    first_ns, last_ns = times_ns
    width_ns = max(_BUCKET_MIN_NS, (last_ns - first_ns) // _BUCKETS + 1)
    buckets = [
        Bucket(start, start + width_ns, counts={}, since=0, until=0)
        for start in range(first_ns, last_ns + 1, width_ns)
    ]

    for number, kind, changes, first, last in tally.by_time(first_ns, width_ns):
        bucket = buckets[number]
        since = _index_before(kind, first, extent)
        buckets[number] = bucket._replace(
            counts={**bucket.counts, kind: changes},
            since=min(bucket.since, since) if bucket.counts else since,
            until=max(bucket.until, last),
        )
    return buckets
