"""Dates the entries whose log time is in the future, so that their rows can expire (expiry.py).

Log time never goes back. After a clock was ahead and has been corrected, every entry therefore bears the
wrong date until that date arrives. Meanwhile a node takes a *reading* when it first leads after a start: its
applied index and the wall clock. An entry is at least as old as the first reading that includes it.

A clock that is behind looks the same, but its readings would expire rows early. Its correction lets log time
advance again, so a reading is dropped once that has happened.

The readings are kept in the file `raft/clock`, because each run of a program may be shorter than a lifetime.
The file is not synced. If it is lost, rows expire later.
"""

from bisect import bisect_left
from collections.abc import Callable
from functools import partial

from neumann.env.files import read_small_file, write_unsynced
from neumann.env.loggers import get_logger
from neumann.errors import Corrupt, FormatTooNew
from neumann.format import small_files
from neumann.format.clock_readings import ClockReading, encode
from neumann.format.special import TIME_ERROR_MAX_NS
from neumann.node.replica.ages import positions_to_keep
from neumann.node.replica.context import Context

log = get_logger("neumann.replica.expiry")


class ClockReadings:
    """One replica's readings, in ascending order of both index and time. Use it on the event loop."""

    def __init__(self, context: Context) -> None:
        self._readings: list[ClockReading] = []
        self._io_thread = context.io_threads.io
        self._disk = context.env.disk
        self._paths = context.paths
        self._timeline = context.identity.timeline

    def __bool__(self) -> bool:
        return bool(self._readings)

    def take(self, reading: ClockReading, done: Callable[[], None]) -> None:
        """Load the readings of earlier starts, save them with this one, and then call `done`."""
        self._readings = [reading]

        def ended(readings: list[ClockReading], error: BaseException | None) -> None:
            if error is None:
                self._readings = readings
            else:
                log.warning("%s can't be read, so rows may expire late: %s", self._paths.clock, error)
            done()

        self._io_thread.submit(partial(self._add_to_file, reading), ended)

    def committed_by_ns(self, index: int) -> int | None:
        """Return the time of the first reading that includes an entry, or None if there is none."""
        position = bisect_left(self._readings, index, key=lambda reading: reading.last_index)
        return self._readings[position].wall_ns if position < len(self._readings) else None

    # --- in the I/O thread -----------------------------------------------------------------------

    def _add_to_file(self, new: ClockReading) -> list[ClockReading]:
        """Add a reading to the file, and return all that remain."""
        # A reading with a later time than the new one was itself taken while the clock was ahead.
        readings = [
            saved
            for saved in self._load()
            if saved.last_index <= new.last_index
            and saved.wall_ns <= new.wall_ns
            and abs(new.log_ns - saved.log_ns) <= TIME_ERROR_MAX_NS
        ]
        readings.append(new)
        kept = positions_to_keep([reading.wall_ns for reading in readings], new.wall_ns)
        readings = [readings[position] for position in kept]

        try:
            write_unsynced(self._disk, self._paths.clock, encode(self._timeline, readings))
        except OSError as error:  # The readings still count, and expiry may be what frees a full disk.
            log.warning("%s can't be updated, so rows may expire late: %s", self._paths.clock, error)
        return readings

    def _load(self) -> list[ClockReading]:
        """Return the saved readings, if they are of this timeline."""
        try:
            saved = read_small_file(self._disk, self._paths, small_files.CLOCK)
        except (Corrupt, FormatTooNew) as error:  # expected after a power failure or a downgrade
            log.info("the readings of the clock begin again: %s", error.message)
            return []
        if saved is None:
            return []

        timeline, readings = saved
        return readings if timeline == self._timeline else []
