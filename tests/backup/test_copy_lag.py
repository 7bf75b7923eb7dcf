"""`first_write_ns` finds the first write after a given time, which is the oldest write that a copy lacks.

`Months` (tests/support/months.py) builds a repository on a simulated clock that starts at T0. Each day writes
and archives a row, and takes a verified backup.
"""

import pytest

from neumann.backup.copy_lag import first_write_ns
from tests.support.histories import T0
from tests.support.months import DAY, Months

pytestmark = pytest.mark.integration


def test_the_search_follows_the_lineage_and_leaves_out_abandoned_writes(tmp_path):
    # Days 1 and 2 write. A restore abandons the write of day 3, and day 4 writes on the new timeline.
    months = Months(tmp_path)
    months.pass_days(2)
    index = months.cluster.log.last.index
    months.pass_days(1)
    months.restore(index)
    months.pass_days(1)

    def day_of_first_write_after(day):
        """Return the day of the first write after the middle of `day`, or None if there is none."""
        history = months.cluster.manifest.history
        time_ns = first_write_ns(months.repository(), history, T0 + day * DAY + DAY // 2)
        return time_ns and (time_ns - T0) // DAY

    assert [day_of_first_write_after(day) for day in range(5)] == [1, 2, 4, 4, None]
