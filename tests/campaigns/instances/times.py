"""Checks point-in-time restores to random times in the windows that `backup-list` shows as restorable.

Most of those times fall into the pauses between two runs. A restore must give exactly those rows of `latest`
that had been written by then. This is checked only for the period in which the application has run one
instance at a time, with right clocks, and without an operator's restore.
"""

from neumann.backup.archive.targets import Target, TargetKind
from neumann.format.times import time_text
from tests.campaigns.instances.checker import require
from tests.sim.disk import SimDisk

_TIMES_PER_WINDOW = 2


class Times:
    """Records when each row was written. world.py reports the events, and scenario.py calls `check`."""

    def __init__(self, clock, random):
        self._clock = clock
        self._random = random
        self._written_ns = {}
        """For each row, the times at which its write began and returned."""
        self._since_ns = None
        """The start of the period that is checked, or None if there is no such period."""

    def wrote(self, key, begun_ns):
        self._written_ns[key] = begun_ns, self._clock.wall_ns()

    def closed_cleanly(self):
        """Begin a checked period, unless one has already begun."""
        self._since_ns = self._since_ns or self._clock.wall_ns()

    def disturbed(self):
        """End the checked period, because a conflict or an operator has intervened."""
        self._since_ns = None

    def check(self, bucket):
        """Restore to random times in each window of the checked period. Return the number of restores."""
        if self._since_ns is None:
            return 0

        times_ns = []
        for window in bucket.windows():
            if window.last_time_ns >= self._since_ns:
                first_ns = max(window.first_time_ns, self._since_ns)
                for _ in range(_TIMES_PER_WINDOW):
                    times_ns.append(self._random.randint(first_ns, window.last_time_ns))

        for time_ns in times_ns:
            self._check_time(bucket, Target(TargetKind.TIME, time_text(time_ns), time_ns=time_ns))
        return len(times_ns)

    def _check_time(self, bucket, target):
        restored = bucket.copy().restore(SimDisk(), target)
        require(not restored.refusal, "window", f"a listed time is refused: {restored.refusal}")

        # A write that had returned must be restored, and one that had not begun must not.
        written_ns = {row: self._written_ns[row] for row in bucket.latest().rows}
        begun = {row for row, (begun_ns, _) in written_ns.items() if begun_ns <= target.time_ns}
        returned = {row for row, (_, returned_ns) in written_ns.items() if returned_ns <= target.time_ns}
        missing = returned - restored.rows
        too_new = restored.rows - begun
        wrong = missing | too_new
        require(not wrong, "window", f"the state at {target.text} is wrong in {sorted(wrong)}")
