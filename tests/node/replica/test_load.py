"""Which traffic makes a backup pause: `LoadMeter` and `pacing`, on a clock that the test advances."""

import pytest

from neumann.backup import pacing
from neumann.node.replica.load import LoadMeter
from neumann.node.replica.metrics import Metrics

TICK_S = 0.05
CHUNK_BYTES = 4 * 1024 * 1024


class Traffic:
    """Feeds a meter as a replica does, and is its clock."""

    def __init__(self):
        self.now_ns = 0
        self.applied_index = 1_000_000  # What was applied before the start is no load.
        self.metrics = Metrics()
        self.meter = LoadMeter(self, self.metrics, self.applied_index)

    def monotonic_ns(self):
        return self.now_ns

    def run_a_second(self, *, writes=0, gets=0, queries=0, fsync_s=0.001, apply_s=0.0001, stall_s=0.0005):
        """Spread these requests over a second, and return the pause after a chunk at its end."""
        ticks = round(1 / TICK_S)
        for tick in range(ticks):
            for _ in range(tick, writes, ticks):
                self.applied_index += 1
                self.metrics.fsync_seconds.observe(fsync_s)
                self.metrics.apply_seconds.observe(apply_s)
            for _ in range(tick, gets, ticks):
                self.metrics.get_seconds.observe(0.0001)
            for _ in range(tick, queries, ticks):
                self.meter.count_query()

            self.now_ns += round(TICK_S * 1e9)
            self.metrics.loop_stall_seconds.observe(stall_s)
            self.meter.tick(self.applied_index)
        return pacing.pause_ms(self.meter.load, CHUNK_BYTES, read_ns=0)


@pytest.mark.parametrize(
    "traffic",
    [
        pytest.param({}, id="idle"),
        pytest.param({"stall_s": 0.04}, id="idle on a machine without spare CPU"),
        pytest.param({"writes": 60}, id="light writes"),
        pytest.param({"gets": 60}, id="light gets"),
    ],
)
def test_no_pause_beside(traffic):
    assert Traffic().run_a_second(**traffic) == 0


@pytest.mark.parametrize(
    "traffic",
    [
        pytest.param({"writes": 400}, id="many writes"),
        pytest.param({"gets": 120}, id="many gets"),
        pytest.param({"queries": 400}, id="many scans"),
        pytest.param({"writes": 40, "fsync_s": 0.02}, id="few writes on a slow disk"),
        pytest.param({"writes": 20, "apply_s": 0.03}, id="few large batches"),
        pytest.param({"gets": 40, "stall_s": 0.02}, id="few gets on a machine without spare CPU"),
    ],
)
def test_a_pause_only_while_there_are(traffic):
    node = Traffic()
    assert node.run_a_second(**traffic) > 0
    assert node.run_a_second() == 0


def test_a_long_statement_counts_until_it_ends():
    node = Traffic()
    with node.meter.reading():
        with node.meter.reading():
            node.run_a_second()
        node.run_a_second()
        assert node.meter.load == pytest.approx(1)

    node.run_a_second()
    assert node.meter.load == 0


def test_the_pause_grows_with_the_load_and_the_time_on_the_disk():
    half = pacing.pause_ms(0.5, CHUNK_BYTES, read_ns=0)
    full = pacing.pause_ms(1, CHUNK_BYTES, read_ns=0)
    slow_disk = pacing.pause_ms(1, CHUNK_BYTES, read_ns=50_000_000)
    hung_disk = pacing.pause_ms(1, CHUNK_BYTES, read_ns=60 * 10**9)

    assert 0 < half < full < slow_disk < hung_disk == pacing.PAUSE_MS_MAX
