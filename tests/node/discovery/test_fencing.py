"""Two lines of one cluster meet: the rule, and the schedules that broke simpler ones."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from neumann.format.history import History, HistoryRecord
from neumann.format.ids import Timeline
from neumann.format.limits import TERM_GAPS_MAX
from neumann.format.manifest import TermGap
from neumann.node.discovery import fencing
from neumann.node.discovery.fencing import LIMIT_ROUNDS, Verdict, WaitForLower
from neumann.node.discovery.states import Activity, PeerReport

CLUSTER = b"c" * 16
MINUTE_NS = 60 * 10**9
ROUNDS = 5 * LIMIT_ROUNDS


def always(*_: int) -> bool:
    """Everybody reaches everybody."""
    return True


def at(clock: str) -> int:
    """A time of one day."""
    hours, minutes, *seconds = map(int, clock.split(":"))
    return (hours * 60 + minutes) * MINUTE_NS + sum(seconds) * 10**9


def terms(*spans: tuple[str, str]) -> list[TermGap]:
    """The gaps in a log whose terms lasted from the first to the last time."""
    ends = [0, *(at(last) for _, last in spans)]
    return [TermGap(last, at(first)) for last, (first, _) in zip(ends, spans, strict=False)]


class Leader:
    """The leader of one line, as split_brain.py lets it act: one question a round to all that it reaches."""

    def __init__(self, number: int, made_ns: int, gaps: Sequence[TermGap]) -> None:
        first = HistoryRecord(Timeline(number, number), None, 0, 0, 0, 0, made_ns, "made")
        self.history = History(CLUSTER, (first,))
        self.activity = Activity(tuple(gaps), until_ns=at("23:00"))
        self.reports_activity = True
        self.wait: WaitForLower | None = None
        self.has_ended = False
        self.writes = 0

    def report(self) -> PeerReport:
        ended = self.has_ended or (self.wait is not None and self.wait.is_ending)
        name = f"n{self.history.timeline.counter}"
        report = PeerReport(name, history=self.history, leader=name, serves=True, members=frozenset({name}))
        return report._replace(ended=ended, activity=self.activity if self.reports_activity else None)

    def hear(self, reports: dict[str, PeerReport]) -> None:
        if self.has_ended:
            return
        self.wait = fencing.next_wait(self.history, reports, self.wait)
        others = fencing.other_timelines(self.history, reports)
        self.has_ended = fencing.winner(self.history, self.activity, others) is not None
        self.has_ended |= self.wait is not None and self.wait.must_end_now
        self.writes += self.wait is None


def remaining(leaders: Sequence[Leader], reaches: Callable[[int, int, int], bool] = always) -> list[int]:
    """The numbers of the lines that still run in the end. `reaches`: (round, who asks, who is asked). All ask
    at the same moment."""
    for number in range(ROUNDS):
        all_reports = [leader.report() for leader in leaders]
        for prober, leader in enumerate(leaders):
            reports = [a for i, a in enumerate(all_reports) if i != prober and reaches(number, prober, i)]
            leader.hear({report.node_id: report for report in reports})
    return [leader.history.timeline.counter for leader in leaders if not leader.has_ended]


RESTORED = [TermGap(at("9:59"), at("10:05:01"))]
"""The log of the node that was restored at 10:05."""


@pytest.mark.parametrize("started", ["10:04:57", "10:05", "10:05:03", "14:00"])
def test_a_restore_takes_over_an_offline_cluster(started: str) -> None:
    """n2 and n3 were down, or paused and stepped down, from 10:00 on. They come back a moment before the
    restore, with it, or after it."""
    old = Leader(1, 0, terms(("8:00", "10:00"), (started, "15:00")))
    expected = [1] if at(started) < at("10:05") else [2]
    assert remaining([old, Leader(2, at("10:05"), RESTORED)]) == expected


def test_a_cluster_that_ran_on_through_the_restore_keeps_running() -> None:
    """n1 was cut off at 10:00 and restored at 10:05, while n2 and n3 wrote until 14:00."""
    old, restored = Leader(1, 0, terms(("8:00", "14:00"))), Leader(2, at("10:05"), RESTORED)
    assert remaining([old, restored]) == [1]
    assert old.writes
    assert not restored.writes


def test_a_later_term_does_not_hide_that_it_ran_on() -> None:
    old = Leader(1, 0, terms(("8:00", "12:00"), ("12:01", "13:00"), ("13:05", "14:00")))
    assert remaining([old, Leader(2, at("10:05"), RESTORED)]) == [1]


def test_a_restore_of_a_restore() -> None:
    """Line 3 was made from line 2 while that and line 1 stood still."""
    first = Leader(1, 0, terms(("8:00", "10:00"), ("11:30", "11:40")))
    second = Leader(2, at("10:05"), [*RESTORED, TermGap(at("10:50"), at("11:20"))])
    third = Leader(3, at("11:00"), [*RESTORED, TermGap(at("10:40"), at("11:01"))])
    assert remaining([first, second, third]) == [3]


@pytest.mark.parametrize(("first_restore", "survivor"), [("10:05", 3), ("9:00", 1)])
def test_a_second_restore_does_not_undo_a_takeover(first_restore: str, survivor: int) -> None:
    """Bug: an old node that had returned unnoticed fenced the timeline that replaced its successor."""
    old = Leader(1, 0, terms(("8:00", "10:00"), ("10:10", "14:00")))
    restored = Leader(3, at("11:00"), [])
    second = HistoryRecord(Timeline(2, 2), old.history.timeline, 0, 0, 0, 0, at(first_restore), "restore")
    third = restored.history.records[0]._replace(parent=second.timeline)
    restored.history = History(CLUSTER, (*old.history.records, second, third))
    assert remaining([old, restored]) == [survivor]


@pytest.mark.parametrize(("restore", "survivor"), [("10:05", 2), ("12:00:15", 1)])
def test_many_elections_do_not_turn_downtime_into_activity(restore: str, survivor: int) -> None:
    """Bug: old nodes in a restart loop forgot their downtime, and fenced the restored timeline."""
    restarts = [(f"11:{minute}", f"11:{minute}:30") for minute in range(2 * TERM_GAPS_MAX)]
    gaps = terms(("8:00", "10:00"), *restarts[: TERM_GAPS_MAX + 1])[-TERM_GAPS_MAX:]
    assert remaining([Leader(1, 0, gaps), Leader(2, at(restore), RESTORED)]) == [survivor]


def test_three_timelines_that_would_fence_each_other() -> None:
    """Line 1 stood still when 2 was made, and 2 when 3 was made; but 1 ran when 3 was made."""
    first = Leader(1, 0, terms(("8:00", "10:00"), ("10:10", "14:00")))
    second = Leader(2, at("10:05"), [*RESTORED, TermGap(at("10:50"), at("11:20"))])
    assert remaining([first, second, Leader(3, at("11:00"), [TermGap(at("10:40"), at("11:01"))])]) == [3]


@pytest.mark.parametrize("prober", [0, 1])
@pytest.mark.parametrize("ran_on", [False, True])
def test_a_link_that_works_one_way_only(prober: int, ran_on: bool) -> None:
    """By probes alone, only the side that should lose ends, and only if it can ask. The calls that tell the
    other side are tested in test_fencing_evidence.py."""
    old = Leader(1, 0, terms(("8:00", "14:00") if ran_on else ("11:00", "14:00")))
    left = remaining([old, Leader(2, at("10:05"), RESTORED)], lambda _, who, __: who == prober)
    assert left == {(0, False): [2], (1, True): [1]}.get((prober, ran_on), [1, 2])


def test_a_link_that_flaps_does_not_let_the_higher_timeline_write() -> None:
    old, restored = Leader(1, 0, terms(("8:00", "14:00"))), Leader(2, at("10:05"), RESTORED)
    assert remaining([old, restored], lambda number, *_: number % 4 == 0) == [1]
    assert not restored.writes


def test_a_peer_that_is_silent_for_long_is_not_waited_for() -> None:
    old, restored = Leader(1, 0, terms(("8:00", "14:00"))), Leader(2, at("10:05"), RESTORED)
    assert remaining([old, restored], lambda number, *_: number < 3) == [1, 2]
    assert restored.writes


def test_a_leaderless_or_foreign_peer_is_not_a_rival_timeline() -> None:
    own, other = Leader(1, 0, []), Leader(2, 5, []).report()
    assert fencing.other_timelines(own.history, {"n2": other})
    assert other.history is not None
    stranger = other.history._replace(cluster_id=b"o" * 16)
    for report in (other._replace(leader=""), other._replace(history=stranger), other._replace(ended=True)):
        assert not fencing.other_timelines(own.history, {"n2": report})


_times = st.integers(0, 1000)
_gaps = st.lists(_times, max_size=8).map(lambda t: [*map(TermGap, *[iter(sorted(t[: len(t) // 2 * 2]))] * 2)])


@pytest.mark.integration
@given(st.lists(st.tuples(_times, _gaps), min_size=1, max_size=5))
def test_exactly_one_timeline_remains(drawn: list[tuple[int, list[TermGap]]]) -> None:
    """Whatever their logs say, and whenever they were made."""
    leaders = [Leader(number, made_ns, gaps) for number, (made_ns, gaps) in enumerate(drawn, 1)]
    assert len(remaining(leaders)) == 1


@pytest.mark.parametrize("first", range(2 * LIMIT_ROUNDS))
@pytest.mark.parametrize("last", [1, 50])
@pytest.mark.parametrize("reports_activity", [False, True])
def test_two_timelines_never_end_for_each_other(first: int, last: int, reports_activity: bool) -> None:
    """Whenever the lower one can ask at last, and for how many rounds: the higher one may be about to end."""
    old, restored = Leader(1, 0, terms(("11:00", "14:00"))), Leader(2, at("10:05"), RESTORED)
    old.reports_activity = reports_activity

    left = remaining([old, restored], lambda n, prober, _: prober == 1 or 0 <= n - first < last)

    assert left == ([2] if reports_activity or first < LIMIT_ROUNDS else [1])


OLD, NEW = Leader(1, 0, []).history, Leader(2, at("10:05"), []).history
BEHIND = Activity((), until_ns=at("10:00"))
RAN = Activity((), until_ns=at("10:06"))
WAS_DOWN = Activity((TermGap(at("10:00"), at("11:00")),), until_ns=at("11:00"))
LEADER = PeerReport(
    "n2", history=OLD, leader="n2", serves=True, members=frozenset({"n1", "n2", "n3"}), term=5, end=(5, 90)
)
FOLLOWER = LEADER._replace(node_id="n3")
LAGGING = FOLLOWER._replace(end=(4, 10))
REPORTS = {
    "no commit since the restore": ([LEADER._replace(activity=BEHIND)], Verdict.OPEN),
    "within the clocks' tolerance": ([LEADER._replace(activity=Activity((), at("10:05:01")))], Verdict.OPEN),
    "a follower proves activity": ([FOLLOWER._replace(activity=RAN)], Verdict.ACTIVE),
    "a lagging voter hides no gap": (
        [LEADER._replace(activity=WAS_DOWN), LAGGING._replace(activity=BEHIND)],
        Verdict.INACTIVE,
    ),
    "one upgraded node suffices": ([LEADER, FOLLOWER._replace(activity=WAS_DOWN)], Verdict.INACTIVE),
    "0.14.0 has committed": ([LEADER._replace(spares=frozenset({"n1"}))], Verdict.UNREPORTED),
    "0.14.0 through a follower": ([FOLLOWER], Verdict.UNREPORTED),
    "0.14.0 waits for a voter": ([LEADER, LAGGING], Verdict.OPEN),
    "0.14.0 replays its log": ([LEADER._replace(serves=False), FOLLOWER], Verdict.OPEN),
}


@pytest.mark.parametrize(("reports", "verdict"), REPORTS.values(), ids=REPORTS)
def test_only_evidence_ends_the_higher_timeline(reports: list[PeerReport], verdict: Verdict) -> None:
    """Bug: ten rounds beside any older timeline with a leader fenced the restore."""
    wait = None
    for _ in range(ROUNDS):
        wait = fencing.next_wait(NEW, {report.node_id: report for report in reports}, wait)

    assert wait is not None
    assert wait.verdict is verdict
    assert wait.must_end_now == (verdict in (Verdict.ACTIVE, Verdict.UNREPORTED))


def test_a_gap_is_remembered_when_only_an_earlier_release_still_responds() -> None:
    wait = fencing.next_wait(NEW, {"n2": LEADER._replace(activity=WAS_DOWN)}, None)
    for _ in range(ROUNDS):
        wait = fencing.next_wait(NEW, {"n3": FOLLOWER}, wait)

    assert wait is not None
    assert not wait.is_ending
