"""Fencing: decides which of two timelines of one cluster ends when they meet. PURE.

Each restore creates a timeline with a higher number, and nodes of the old one may come back.
The rule: a restore takes over a cluster that was inactive, and a cluster that was active during the restore
keeps running. Only leaders evaluate this, and fencing is a committed entry, `Ended`.

1. The lower timeline is fenced if it was inactive when the other one was created. Its log shows that:
   the frames before and after that time are of different terms. (While log time waits for wrong clocks,
   replica/log_time.py, an active timeline looks the same. So does an idle one whose leader then crashes:
   a leader logs an entry only when it hands over, or when a voter stops in order.)
2. The higher timeline takes no writes while it meets a lower one that has not ended. After LIMIT_ROUNDS
   rounds of probes it fences itself: the lower one had time to decide, and keeps running.

So of any number of timelines that meet, exactly one remains. The first step does not end the highest one, and
the second step does not end the lowest one that the first has left. A timeline that is about to end reports
that it has ended. It does so for one round before the second step, so two timelines do not fence each other.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from neumann.format.history import History
from neumann.format.ids import Timeline
from neumann.format.limits import TERM_GAPS_MAX
from neumann.format.manifest import TermGap
from neumann.format.times import time_text
from neumann.node.discovery.decision import PeerReport

LIMIT_ROUNDS = 10
"""How many rounds, of one second each, a newer timeline waits for the decision of an older one."""

BESIDE = "line.beside"
"""The RPC by which the leader of a lower timeline reports that it keeps running, and a follower that it
has run until now."""
CLOCKS_APART_NS = 1_000_000_000
"""The clocks of two nodes may differ by so much."""


class PeerTimeline(NamedTuple):
    """Another timeline that a peer serves, and which peer reported it."""

    timeline: Timeline
    history: History
    node_id: str


class Meeting(NamedTuple):
    """A higher timeline and the lower one that it met. `rounds`: how often the lower one has responded.
    `silent`: how many rounds have passed since. A link that flaps thus ends no meeting."""

    lower: PeerTimeline
    rounds: int = 1
    silent: int = 0

    @property
    def is_lost(self) -> bool:
        """Whether the higher timeline is about to end. It reports that to its peers."""
        return self.rounds >= LIMIT_ROUNDS

    @property
    def is_over(self) -> bool:
        """Whether the higher timeline ends now."""
        return self.rounds > LIMIT_ROUNDS and not self.silent


def other_timelines(own: History, reports: Mapping[str, PeerReport]) -> list[PeerTimeline]:
    """The other timelines of this cluster that are led, and have not ended."""
    over = _ended(reports)
    return [other for other in led_beside(own, reports) if other.timeline not in over]


def led_beside(own: History, reports: Mapping[str, PeerReport]) -> list[PeerTimeline]:
    """The other timelines of this cluster that are led, also if they report that they have ended."""
    return [
        PeerTimeline(report.history.timeline, report.history, report.node_id)
        for _, report in sorted(reports.items())
        if report.leader
        and report.history is not None
        and report.history.cluster_id == own.cluster_id
        and report.history.timeline != own.timeline
    ]


def members_beside(own: History, reports: Mapping[str, PeerReport]) -> dict[str, bool]:
    """The members of this cluster's other timelines, even without a leader, and whether each is fenced."""
    return {
        node_id: report.ended
        for node_id, report in reports.items()
        if report.has_member_state
        and report.history is not None
        and report.history.cluster_id == own.cluster_id
        and report.history.timeline != own.timeline
    }


def _ended(reports: Mapping[str, PeerReport]) -> set[Timeline]:
    return {a.history.timeline for a in reports.values() if a.ended and a.history is not None}


def winner(own: History, gaps: Sequence[TermGap], others: Iterable[PeerTimeline]) -> PeerTimeline | None:
    """The highest timeline that was created while this one was inactive; None if this one is not fenced.
    The restore that forked it from this one counts too: a second restore does not undo a takeover."""

    def has_taken_over(other: History) -> bool:
        forks = [record for record in other.records if record.parent == own.timeline]
        return any(was_inactive(gaps, record.time_ns) for record in (*forks, other.records[-1]))

    return max((o for o in others if o.timeline > own.timeline and has_taken_over(o.history)), default=None)


def was_inactive(gaps: Sequence[TermGap], at_ns: int) -> bool:
    """Whether the log has no frames of one term clearly on both sides of that time, which the clock of
    another node has measured. Only the newest gaps are kept, so nothing proves activity before them."""
    if len(gaps) >= TERM_GAPS_MAX and at_ns < gaps[0].last_ns:
        return True
    return any(gap.last_ns - CLOCKS_APART_NS <= at_ns <= gap.first_ns + CLOCKS_APART_NS for gap in gaps)


def meet(own: History, reports: Mapping[str, PeerReport], before: Meeting | None) -> Meeting | None:
    """The meeting with a lower timeline after one more round of reports. None: no lower timeline is
    served, or none has responded for long."""
    lower = min(
        (other for other in other_timelines(own, reports) if other.timeline < own.timeline), default=None
    )
    if lower is not None:
        return Meeting(lower, before.rounds + 1 if before is not None else 1)
    if before is None or before.lower.timeline in _ended(reports) or before.silent >= LIMIT_ROUNDS:
        return None
    return before._replace(silent=before.silent + 1)


def describe(history: History) -> str:
    """A timeline, for people."""
    newest = history.records[-1]
    return f"timeline {newest.timeline}, created at {time_text(newest.time_ns)} ({newest.reason})"
