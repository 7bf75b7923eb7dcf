"""Timelines and their forks: decides which timeline a recovery target means.

A restore starts a new timeline, which shares its parent's entries up to the fork and numbers its own from a
higher index. A `Lineage` is a timeline with its ancestors, or a list of stretches from fork to fork. A
position is (number of the stretch, index). Indexes and times never decrease along a lineage.

Every restore numbers its timeline above all that it can see, so the highest timeline is the newest.
`lineage_of` applies one rule:

- `latest`, an index and a name mean the highest timeline that has neither ended nor been retired.
- A time T means the highest timeline that existed at T and had not ended: the one that the cluster was on.
  This reaches what a later restore has undone. A retired timeline counts only as the ancestor of another.

If clients wrote to two timelines concurrently, as on a cluster and its staging copy, the target is ambiguous
and the operator has to choose one or retire the other. A running cluster always means its own timeline or an
ancestor.

An entry has the time of its leader, and a timeline the time of its restore, which is never before the log
that the restore saw. Only client entries count as writes; markers do not.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from neumann.archive.catalog import Catalog
from neumann.archive.search import Query, search
from neumann.archive.targets import Target, TargetKind
from neumann.errors import BadInput, WrongHistory
from neumann.format.frame import Kind
from neumann.format.history import History
from neumann.format.ids import LogPoint, Timeline
from neumann.format.times import time_text

NO_FORK = 1 << 64
_FOREVER_NS = 1 << 64
Position = tuple[int, int]
"""(number of the stretch, index)."""


class Stretch(NamedTuple):
    """One timeline's part of the lineage: the entries base.index+1 .. fork_index. The last one has
    NO_FORK."""

    history: History
    base: LogPoint
    fork_index: int

    @property
    def timeline(self) -> Timeline:
        """The timeline of these entries."""
        return self.history.timeline


def stretches(history: History) -> list[Stretch]:
    """The lineage that ends with this history, oldest stretch first."""
    parts = [History(history.cluster_id, history.records[: n + 1]) for n in range(len(history.records))]
    forks = [*(record.fork_index for record in history.records[1:]), NO_FORK]
    return [Stretch(part, part.base, fork) for part, fork in zip(parts, forks, strict=True)]


def position_of_index(lineage: list[Stretch], index: int) -> Position:
    """The stretch of an index. BadInput for an index between a fork and the next base: no entry has it."""
    for number, stretch in enumerate(lineage):
        if index == stretch.base.index or stretch.base.index < index <= stretch.fork_index:
            return number, index
    before = [stretch for stretch in lineage if stretch.base.index < index]
    if not before:
        return 0, index
    after = lineage[len(before)]
    raise BadInput(
        f"no entry has index {index}: timeline {before[-1].timeline} was left at {before[-1].fork_index}, "
        f"and {after.timeline} starts after {after.base.index}",
        remedy=f"{before[-1].fork_index} and {after.base.index} name the same rows",
    )


class Lineage(NamedTuple):
    """A timeline with its ancestors. `ended_ns` is when another one fenced it, None if none has."""

    history: History
    ended_ns: int | None

    @property
    def timeline(self) -> Timeline:
        """The newest timeline of the lineage."""
        return self.history.timeline

    @property
    def made_ns(self) -> int:
        """When the timeline was created. The first one is older than any time."""
        newest = self.history.records[-1]
        return newest.time_ns if newest.parent is not None else 0


def lineages_in(catalog: Catalog) -> list[Lineage]:
    """Every timeline that the archive knows, the highest one last.

    Level 1 counted from the parent on, so a later restore may have the same number, or a lower one. That is
    why the time counts first. It is never lower in a higher timeline of today.
    """
    lineages = [Lineage(one, ended_ns(catalog, one.timeline)) for one in catalog.histories.values()]
    return sorted(lineages, key=lambda lineage: (lineage.made_ns, lineage.timeline))


def ended_ns(catalog: Catalog, timeline: Timeline) -> int | None:
    """When another timeline fenced this one, None if none has. Clients write nothing after that."""
    for segment in catalog.newest_first(timeline):
        scan = catalog.scan(segment, bodies=False)
        if scan.ended_ns is not None or scan.entries:
            return scan.ended_ns
    return None


def lineage_of(catalog: Catalog, target: Target, running: str = "") -> Lineage:
    """The lineage that the target means. WrongHistory if only an operator can decide.

    `running` is the timeline of a cluster that runs: the target means that one or its ancestors.
    """
    lineages = lineages_in(catalog)
    own = [one.history for one in lineages if str(one.timeline) == running and one.ended_ns is None]
    if own:
        lineages = [lineage for lineage in lineages if own[0].descends_from(lineage.history)]
    else:
        kept = [lineage.history for lineage in lineages if lineage.timeline not in catalog.retired]
        if target.kind is TargetKind.TIME:
            kept += [old.history for old in lineages if any(new.descends_from(old.history) for new in kept)]
        lineages = [lineage for lineage in lineages if lineage.history in kept] or lineages
    if target.kind is TargetKind.TIME:
        until_ns = target.time_ns - target.exclusive
        candidates = [
            lineage
            for lineage in lineages
            if lineage.made_ns <= until_ns and (lineage.ended_ns is None or lineage.ended_ns >= until_ns)
        ]
    else:
        until_ns = _FOREVER_NS
        candidates = [lineage for lineage in lineages if lineage.ended_ns is None]
    if not candidates:
        what = f"every timeline of the archive has ended before {target.text}"
        raise _choice(catalog, what, lineages, 0, until_ns)
    chosen = candidates[-1]
    if not own and (others := _rivals(catalog, lineages, chosen, until_ns)):
        what = (
            f"{target.text} may mean either of {len(others) + 1} timelines: clients kept writing to an "
            "older one after the newest was created"
        )
        raise _choice(catalog, what, [*others, chosen], chosen.made_ns, until_ns)
    return chosen


def competitors(catalog: Catalog, timeline: Timeline) -> list[Timeline]:
    """The timelines that keep `latest` from meaning this one: newer ones, and older ones that clients wrote
    to after it was created."""
    lineages = [lineage for lineage in lineages_in(catalog) if lineage.timeline not in catalog.retired]
    own = next((lineage for lineage in lineages if lineage.timeline == timeline), None)
    if own is None:
        return []
    older, newer = lineages[: lineages.index(own)], lineages[lineages.index(own) + 1 :]
    rivals = _rivals(catalog, older, own, _FOREVER_NS) + [one for one in newer if one.ended_ns is None]
    return [lineage.timeline for lineage in rivals]


def left_out_since(catalog: Catalog, latest: History, lineage: Lineage) -> int | None:
    """The time from which on `latest` lacks what clients wrote on this lineage. None if it lacks nothing."""
    if lineage.history == latest:
        return None
    after_index, since_ns = lineage.history.base.index, lineage.made_ns
    for record in latest.records:
        if record.parent == lineage.timeline:
            after_index, since_ns = record.fork_index, record.fork_time_ns
    return since_ns if has_writes(catalog, lineage.timeline, after_index=after_index) else None


def _rivals(catalog: Catalog, lineages: Iterable[Lineage], chosen: Lineage, until_ns: int) -> list[Lineage]:
    """The other lineages that have not ended, and took writes of clients after `chosen` was created."""
    return [
        lineage
        for lineage in lineages
        if lineage != chosen
        and lineage.ended_ns is None
        and lineage.timeline not in catalog.retired
        and has_writes(catalog, lineage.timeline, after_ns=chosen.made_ns, until_ns=until_ns)
    ]


def _choice(
    catalog: Catalog, cause: str, lineages: list[Lineage], after_ns: int, until_ns: int
) -> WrongHistory:
    """The refusal that lists these lineages, with what clients wrote on each in that time."""
    rows: Counter[Timeline] = Counter()
    last_ns: dict[Timeline, int] = {}
    for entry in search(catalog, Query(from_ns=after_ns + 1, to_ns=until_ns), []):
        rows[entry.timeline] += entry.rows
        last_ns[entry.timeline] = entry.time_ns
    since = f"since {time_text(after_ns)}" if after_ns else "in all"
    summaries = [
        f"{lineage.timeline}, created {time_text(lineage.history.records[-1].time_ns)}, "
        + (f"{rows[lineage.timeline]} rows {since}, the last {time_text(last)}" if last else "no rows")
        for lineage in lineages
        for last in [last_ns.get(lineage.timeline, 0)]
    ]
    choices = "; ".join(f"--timeline {lineage.timeline}" for lineage in lineages)
    return WrongHistory(
        f"{cause}: {'; '.join(summaries)}",
        remedy=f"choose one: {choices}; or run timeline-retire for the others",
        detail={"timelines": [str(lineage.timeline) for lineage in lineages]},
    )


def find_timeline(histories: Mapping[Timeline, History], text: str) -> History:
    """The history of the timeline that an operator named, in full or by a prefix such as `3-51d0`."""
    matches = [h for timeline, h in histories.items() if str(timeline).startswith(text)]
    if text and len(matches) == 1:
        return matches[0]
    known = ", ".join(map(str, sorted(histories)))
    raise WrongHistory(
        f"{text!r} names {'no' if not matches else 'more than one'} timeline", remedy=f"there are: {known}"
    )


def has_writes(
    catalog: Catalog,
    timeline: Timeline,
    *,
    after_index: int = 0,
    until_index: int = NO_FORK,
    after_ns: int = 0,
    until_ns: int = _FOREVER_NS,
) -> bool:
    """Whether a client wrote on this timeline within these bounds. The lower ones are exclusive. Only what
    the archive has, and can be read, counts."""
    last = until_index
    if until_ns < _FOREVER_NS:
        last = min(last, catalog.index_after(timeline, until_ns) - 1)
    for segment in catalog.newest_first(timeline, last):
        scan = catalog.scan(segment, bodies=False)
        if scan.last_time_ns and (scan.last.index <= after_index or scan.last_time_ns <= after_ns):
            return False
        is_within = after_index < segment.first_index and scan.last.index <= until_index
        if scan.entries and is_within and after_ns < scan.first_time_ns <= scan.last_time_ns <= until_ns:
            return True  # without a read, which a segment in cold storage would refuse
        if scan.entries and any(
            header.kind is Kind.DATA
            and header.last_index > after_index
            and header.first_index <= until_index
            and after_ns < header.time_ns <= until_ns
            for header in catalog.headers(segment)
        ):
            return True
    return False
