"""A series is cut at the first and the last entry of an incident, and steady traffic is left whole."""

import random
from itertools import accumulate

import pytest

from neumann.offline.changes.rates import steady_parts

SEEDS = range(20)


def parts_of(*phases, alike=None):
    """Each phase is a list of (seconds since the entry before, rows). The entries in `alike` write one value,
    and by default all do, as deletes do."""
    entries = [entry for phase in phases for entry in phase]
    times_ns = list(accumulate(round(seconds * 1e9) for seconds, _ in entries))
    marks = [-1 if alike is None or position in alike else position for position in range(len(entries))]
    return steady_parts(times_ns, [rows for _, rows in entries], marks)


def poisson(rng, count, seconds):
    return [(rng.expovariate(1 / seconds), 1) for _ in range(count)]


def paced(rng, count, seconds):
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
    incident[delayed] = 0.4, 1
    assert parts_of(incident) == [range(600)]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("around", "seconds"), [(10, 0.05), (3000, 10)])
def test_a_burst_of_single_writes(seed, around, seconds):
    rng = random.Random(seed)
    incident = [(seconds, 1), *poisson(rng, 599, 0.002)]
    incident[5] = seconds, 1
    exact = range(around, around + 600)
    assert exact in parts_of(paced(rng, around, seconds), incident, paced(rng, around, seconds), alike=exact)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_burst_of_different_values(seed):
    rng = random.Random(seed)
    parts = parts_of(paced(rng, 100, 0.1), [(0.1, 1)], paced(rng, 599, 0.005), paced(rng, 100, 0.1))
    assert parts == [range(100), range(100, 700), range(700, 800)]


@pytest.mark.parametrize("around", [1, 3, 40, 2000])
@pytest.mark.parametrize(
    "sizes", [[157], [1000], [1000, 1000, 220], [1000, 1000, 2], [1000, 1, 1000, 1, 7]], ids=str
)
def test_the_batches_of_a_job_among_single_writes(around, sizes):
    rng = random.Random(around)
    job = [(0.004, size) for size in sizes]
    parts = parts_of(poisson(rng, around, 0.5), job, paced(rng, around, 0.5))
    assert range(around, around + len(job)) in parts


@pytest.mark.parametrize("size", [499, 500, 512])
def test_a_single_write_after_a_batch_is_not_part_of_it(size):
    rng = random.Random(1)
    assert range(40, 41) in parts_of(paced(rng, 40, 5), [(5, size), (0.05, 1)], paced(rng, 40, 5))


def test_two_jobs_are_two_parts():
    job = [(3600, 1000), (0.01, 1000), (0.01, 300)]
    assert parts_of(job, job) == [range(3), range(3, 6)]
    assert parts_of([(0, 300)], [(60, 500)]) == [range(1), range(1, 2)]
    assert range(5, 8) in parts_of(job, [(60, 1), (60, 1)], job)


def test_a_lasting_change_of_the_rate():
    rng = random.Random(1)
    assert parts_of(paced(rng, 500, 10), paced(rng, 500, 0.5)) == [range(499), range(499, 1000)]
