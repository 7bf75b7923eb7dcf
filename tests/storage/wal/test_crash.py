"""The write-ahead log never loses an acknowledged frame, wherever the power fails.

After a crash, the log must be a prefix of what was staged before it, or of what was there before an
unfinished truncation. It must have everything that was acknowledged, except what a truncation removed.

`Bench` (bench.py) drives a write-ahead log. `bench.append("..3S")` writes one frame (a batch of entries) for
each character: "." has one entry, a digit that many, "m" is a marker, and "S" is the seal that ends a segment
file. The sync mark, which `bench.mark()` writes, records how far the log is known to be durable.

`SimDisk` raises SimCrash at its operation number `crash_at`. Its `crash` returns the disk after a power
failure, `kill` the disk after the death of only the process, and `fork` a copy.
"""

from collections.abc import Callable
from random import Random

import pytest

from neumann.format.frame import Frame
from neumann.storage.wal import writer
from tests.sim.disk import SimCrash, SimDisk
from tests.storage.wal.bench import Bench
from tests.support.tiers import in_integration

Step = Callable[[Bench], None]


def append(kinds: str, term: int = 1, after: int | None = None) -> Step:
    return lambda bench: bench.append(kinds, term, after)


def mark(bench: Bench) -> None:
    bench.mark()


def drop(index: int) -> Step:
    return lambda bench: bench.drop(index)


# `append(kinds, term, after=N)` first truncates the log after index N. `drop` deletes old segments.
SCRIPTS: dict[str, list[Step]] = {
    "appends": [append(".."), append("9"), mark, append("9999"), append(".m")],
    "seals": [append("..S"), append("."), mark, append("S.S3S"), append("."), mark, append("S")],
    "truncations": [
        append("..S3S.S."),
        mark,
        append(".", 2, after=7),
        append("..S", 3, after=3),
        append("..S.S", 4, after=2),
        mark,
        append("99", 5, after=4),
        append("..", 6, after=0),
    ],
    "drops": [append("..S..S..S.S."), mark, drop(6), append("S."), mark, drop(9), append(".", 2, after=11)],
    "zeros after a short write": [append("99"), *[append("2")] * 3, append(".", 2, after=20), append("2", 2)],
    "beyond the segment's room": [append("9" * 8), append("9" * 8), mark, append("9" * 8)],
}


class Expectation:
    """What the log may hold after a crash.

    Attributes:
        required: The acknowledged frames, which must all be there.
        candidates: The staged frames before and during the interrupted step. The log is a prefix of one.
    """

    def __init__(self) -> None:
        self.required: list[Frame] = []
        self.candidates: list[list[Frame]] = [[]]

    def before_step(self, bench: Bench) -> None:
        self.required = list(bench.acknowledged)
        self.candidates = [list(bench.staged)]

    def at_crash(self, bench: Bench) -> None:
        self.required = list(bench.acknowledged)
        self.candidates.append(list(bench.staged))

    def check(self, bench: Bench) -> None:
        """Compare the frames that `bench` recovered, from the first that was never dropped."""
        candidate_bases = [frames[0].header.first_index - 1 for frames in self.candidates if frames]
        base = max([bench.log.base.index, *candidate_bases])
        recovered = frames_after(bench.staged, base)
        required = frames_after(self.required, base)

        assert bench.log.base.index <= bench.manifest_point.index
        assert recovered[: len(required)] == required, "an acknowledged frame is gone"
        assert any(recovered == frames_after(frames, base)[: len(recovered)] for frames in self.candidates), (
            "the log never held this sequence of frames"
        )


def frames_after(frames: list[Frame], index: int) -> list[Frame]:
    return [frame for frame in frames if frame.header.first_index > index]


def run_until_crash(script: list[Step], crash_at: int) -> tuple[Bench, Expectation, bool]:
    """Run the script on a new log, with a crash after `crash_at` operations. The flag says if it crashed."""
    disk = SimDisk()
    bench, expectation = Bench(disk).create(), Expectation()
    disk.crash_at = disk.operations + crash_at

    for step in script:
        expectation.before_step(bench)
        try:
            step(bench)
        except SimCrash:
            expectation.at_crash(bench)
            return bench, expectation, True
    return bench, expectation, False


def bench_after_restart(bench: Bench, disk: SimDisk) -> Bench:
    """Return a bench on `disk` that has the manifest of `bench`. Its log is not open yet."""
    successor = Bench(disk)
    successor.manifest_point = bench.manifest_point
    return successor


@pytest.mark.integration
@pytest.mark.parametrize("name", SCRIPTS)
def test_a_crash_at_every_change_of_the_disk(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug 8 (tests/known_bugs.py): a crash between writing, naming and syncing a segment was not considered.

    Here the crash comes at each disk operation in turn, until the script runs to its end.
    """
    monkeypatch.setattr(writer, "_STRETCH_BYTES", 1024)  # so that these small logs are filled with zeros too
    crash_at, crashed = 0, True
    while crashed:
        bench, expectation, crashed = run_until_crash(SCRIPTS[name], crash_at)
        assert isinstance(bench.disk, SimDisk)
        if not crashed:
            expectation.before_step(bench)

        for seed in range(6):
            # Seed 0 kills only the process. The others cut the power, with small or large sectors.
            image = bench.disk.fork()
            image.sector_bytes = 512 if seed % 2 else 8
            after = image.crash(Random(seed * 1000 + crash_at)) if seed else image.kill()
            first_restart = bench_after_restart(bench, after)
            first_restart.recover()
            expectation.check(first_restart)

            # The recovered log accepts more frames, and keeps all through a second power failure.
            survived = list(first_restart.staged)
            first_restart.append(".S." if seed % 2 else "..", term=50)
            second_restart = bench_after_restart(first_restart, after.crash(Random(seed)))
            second_restart.recover()
            assert second_restart.staged[: len(survived)] == survived
            assert second_restart.staged == first_restart.staged
        crash_at += 1
    assert crash_at > 10, "the script has too few disk operations to test anything"


@pytest.mark.integration
@pytest.mark.parametrize("name", ["seals", "truncations"])
def test_a_crash_at_every_change_of_a_recovery(name: str) -> None:
    """Recovery cuts, sets aside and creates files. A crash in it must not lose what it was about to keep."""
    bench, expectation, crashed = run_until_crash(SCRIPTS[name], crash_at=19)
    assert crashed

    assert isinstance(bench.disk, SimDisk)

    for seed in range(10):
        image = bench.disk.fork().crash(Random(seed))

        # Interrupt the recovery at each of its disk operations in turn, and then recover again.
        crash_at, crashed = 0, True
        while crashed:
            disk = image.fork()
            disk.crash_at = disk.operations + crash_at
            first_restart = bench_after_restart(bench, disk)
            try:
                first_restart.recover()
                crashed = False
            except SimCrash:
                crash_at += 1
            second_restart = bench_after_restart(bench, disk.crash(Random(crash_at)))
            second_restart.recover()
            expectation.check(second_restart)


@pytest.mark.parametrize("seed", [*range(8), *in_integration(range(8, 25))])
def test_random_schedules(seed: int) -> None:
    """Bug 10: a crash sometimes left a log that could not be opened."""
    rng = Random(seed)
    disk = SimDisk()
    bench, expectation = Bench(disk).create(), Expectation()
    term = 1

    for _ in range(60):
        expectation.before_step(bench)
        try:
            term = random_step(bench, rng, term)
        except SimCrash:
            expectation.at_crash(bench)
            term += 10
            disk = disk.kill() if rng.random() < 0.3 else disk.crash(rng)
            bench = bench_after_restart(bench, disk)
            bench.recover()
            expectation.check(bench)
            bench.mark()
        else:
            assert bench.held() == bench.staged
            assert [segment.name for segment in bench.log.segments()] == disk.list(bench.wal)

        # Sometimes schedule a crash within the next disk operations.
        disk.crash_at = disk.operations + rng.randrange(40) if rng.random() < 0.4 else None


def random_step(bench: Bench, rng: Random, term: int) -> int:
    """Append, truncate, write the mark or drop segments. Returns the term, which a truncation raises."""
    log = bench.log
    roll = rng.random()
    if roll < 0.6:
        bench.append("".join(rng.choice("..39Sm") for _ in range(rng.randrange(1, 8))), term)
    elif roll < 0.8:
        ends = [log.base.index, *(frame.header.last_index for frame in bench.staged)]
        manifest_index = bench.manifest_point.index
        term += 1
        kinds = rng.choice([".", "..S", "9S3"])
        after = rng.choice([end for end in ends if end >= manifest_index])
        bench.append(kinds, term, after)
    elif roll < 0.9:
        bench.mark()
    else:
        sealed = [segment.last_index for segment in log.segments() if segment.sealed]
        if sealed:
            bench.mark()
            bench.drop(max(bench.manifest_point.index, rng.choice(sealed)))
    return term
