"""The oldest write that no copy has."""

import pytest

from neumann.backup.copy_lag import first_write_ns
from tests.support.histories import T0
from tests.support.months import DAY, Months

pytestmark = pytest.mark.integration


def test_the_search_follows_the_lineage_and_leaves_out_abandoned_writes(tmp_path):
    months = Months(tmp_path)
    months.pass_days(2)
    index = months.cluster.log.last[0]
    months.pass_days(1)
    months.restore(index)
    months.pass_days(1)

    def day_of_first_write_after(day):
        history = months.cluster.manifest.history
        time_ns = first_write_ns(months.repository(), history, T0 + day * DAY + DAY // 2)
        return time_ns and (time_ns - T0) // DAY

    assert [day_of_first_write_after(day) for day in range(5)] == [1, 2, 4, 4, None]
