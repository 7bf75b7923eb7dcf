"""Turns the windows of a survey into the periods and gaps that `backup-list` and the web console show."""

from typing import NamedTuple

from neumann.backup.archive.timelines import last_rollbacks
from neumann.backup.restorable.path import Window
from neumann.backup.restorable.survey import Survey
from neumann.format.times import NS_PER_S, time_text


class Period(NamedTuple):
    """A range of restorable times, or with `is_gap` one that the log does not lead to."""

    first_ns: int
    last_ns: int
    is_gap: bool = False

    def rounded(self) -> tuple[str, str]:
        """Return the first and the last time as text, rounded inward to seconds so that both lie within."""
        rounded_up_ns = -(-self.first_ns // NS_PER_S) * NS_PER_S
        if rounded_up_ns > self.last_ns:  # The period contains no full second to round to.
            return time_text(self.first_ns), time_text(self.last_ns)
        return time_text(rounded_up_ns, 0), time_text(self.last_ns, 0)


def periods_by_timeline(survey: Survey) -> dict[str, list[Period]]:
    """Return each timeline's periods since its last rollback, oldest first."""
    rollbacks = last_rollbacks(survey.catalog)
    log_ends_ns = {run.timeline: run.last_time_ns for run in survey.check.ranges}

    periods = {}
    for lineage in survey.lineages:
        timeline = lineage.timeline
        rollback_ns = rollbacks[timeline].time_ns if timeline in rollbacks else 0
        # A window that ends before the rollback is an ancestor's, and one with a single state is a backup.
        windows = [
            window
            for window in survey.recoverable.get(str(timeline), ())
            if window.last_time_ns >= rollback_ns and window.first_index < window.last_index
        ]
        created_ns = lineage.history.records[0].time_ns
        periods[str(timeline)] = _with_gaps(windows, created_ns, log_ends_ns.get(timeline, 0))
    return periods


def _with_gaps(windows: list[Window], cluster_created_ns: int, log_end_ns: int) -> list[Period]:
    """Return the periods of these windows, with a gap after each that ends before the log does."""
    periods: list[Period] = []
    for window in windows:
        # The empty first state has no time. A restore accepts times from the creation of the cluster on.
        first_ns = window.first_time_ns or cluster_created_ns
        if first_ns > window.last_time_ns:
            continue
        if periods:
            periods.append(Period(periods[-1].last_ns, first_ns, is_gap=True))
        periods.append(Period(first_ns, window.last_time_ns))

    if periods and periods[-1].last_ns < log_end_ns:
        periods.append(Period(periods[-1].last_ns, log_end_ns, is_gap=True))
    return periods
