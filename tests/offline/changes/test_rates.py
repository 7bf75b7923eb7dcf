"""`steady_parts` cuts a series of writes at the edges of an incident, and leaves steady traffic whole.

The summary of `history` uses it to find bursts. It returns ranges of positions in the series. The tests build
a series from phases, which are lists of entries: (seconds since the entry before, number of rows).
"""

import random
from itertools import accumulate

import pytest

from neumann.offline.changes.rates import steady_parts

SEEDS = range(20)


def parts_of(*phases, alike=None):
    """Join the phases into one series, and return its steady parts.

    The entries at the positions `alike` write the same value, and the others each a different one. By default
    all write the same, as deletes do.
    """
    entries = [entry for phase in phases for entry in phase]
    times_ns = list(accumulate(round(seconds * 1e9) for seconds, _ in entries))
    value_hashes = [
        -1 if alike is None or position in alike else position for position in range(len(entries))
    ]
    return steady_parts(times_ns, [rows for _, rows in entries], value_hashes)


def poisson(rng, count, seconds):
    """Return single writes at random times, `seconds` apart on average."""
    return [(rng.expovariate(1 / seconds), 1) for _ in range(count)]


def paced(rng, count, seconds):
    """Return single writes at nearly regular intervals of `seconds`."""
    return [(seconds * rng.uniform(0.7, 1.3), 1) for _ in range(count)]


@pytest.mark.parametrize("seed", SEEDS)
def test_steady_traffic_is_one_part(seed):
    rng = random.Random(seed)
    in_bursts = [(0.05 if number % 20 == 0 else 0.0005, 1) for number in range(600)]
    in_frames = [(0 if rng.random() < 0.9 else 0.004, 1) for _ in range(600)]
    batches = [(1, rng.randint(1, 50)) for _ in range(300)]

    for traffic in (poisson(rng, 1000, 30), paced(rng, 600, 0.002), in_bursts, in_frames, batches):
        assert parts_of(traffic) == [range(len(traffic))]


@pytest.mark.parametrize("delayed", [1, 2, 300, 598, 599])
def test_a_delay_does_not_split_an_incident(delayed):
    rng = random.Random(delayed)
    incident = paced(rng, 600, 0.001)
    incident[delayed] = 0.4, 1  # One write comes after 400 ms in place of 1 ms.

    assert parts_of(incident) == [range(600)]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("writes_around", "seconds"), [(10, 0.05), (3000, 10)])
def test_a_burst_of_single_writes(seed, writes_around, seconds):
    rng = random.Random(seed)
    # 600 writes, about 2 ms apart. The first and the sixth come at the pace of the ordinary traffic.
    incident = [(seconds, 1), *poisson(rng, 599, 0.002)]
    incident[5] = seconds, 1
    before = paced(rng, writes_around, seconds)
    after = paced(rng, writes_around, seconds)
    incident_positions = range(writes_around, writes_around + len(incident))

    assert incident_positions in parts_of(before, incident, after, alike=incident_positions)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_burst_of_different_values(seed):
    rng = random.Random(seed)
    before = paced(rng, 100, 0.1)
    burst = [(0.1, 1), *paced(rng, 599, 0.005)]
    after = paced(rng, 100, 0.1)

    assert parts_of(before, burst, after) == [range(100), range(100, 700), range(700, 800)]


@pytest.mark.parametrize("writes_around", [1, 3, 40, 2000])
@pytest.mark.parametrize(
    "sizes", [[157], [1000], [1000, 1000, 220], [1000, 1000, 2], [1000, 1, 1000, 1, 7]], ids=str
)
def test_the_batches_of_a_job_among_single_writes(writes_around, sizes):
    rng = random.Random(writes_around)
    job = [(0.004, size) for size in sizes]
    parts = parts_of(poisson(rng, writes_around, 0.5), job, paced(rng, writes_around, 0.5))

    assert range(writes_around, writes_around + len(job)) in parts


@pytest.mark.parametrize("size", [499, 500, 512])
def test_a_single_write_after_a_batch_is_not_part_of_it(size):
    rng = random.Random(1)
    before = paced(rng, 40, 5)
    batch_then_write = [(5, size), (0.05, 1)]
    after = paced(rng, 40, 5)

    assert range(40, 41) in parts_of(before, batch_then_write, after)


def test_two_jobs_are_two_parts():
    job = [(3600, 1000), (0.01, 1000), (0.01, 300)]  # Three batches, after a pause of an hour.

    assert parts_of(job, job) == [range(3), range(3, 6)]
    assert parts_of([(0, 300)], [(60, 500)]) == [range(1), range(1, 2)]
    assert range(5, 8) in parts_of(job, [(60, 1), (60, 1)], job)


def test_a_lasting_change_of_the_rate():
    rng = random.Random(1)
    # The last slow write is also the first of the fast ones.
    assert parts_of(paced(rng, 500, 10), paced(rng, 500, 0.5)) == [range(499), range(499, 1000)]
