"""Runs whole simulated clusters under faults on fixed seeds, and tests `scripts/campaign sim` itself.

`scenario.run(seed, kinds)` simulates one cluster under these kinds of faults, or under those that the seed
draws. It raises if an invariant breaks, with the command that repeats the seed, and otherwise returns a
`Report`. `campaign.main` runs any number of seeds, and returns 1 if one has failed.
"""

import itertools
import json
import os
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from tests.campaigns.sim import campaign
from tests.sim import scenario
from tests.sim.faults import KINDS, draw
from tests.sim.scenario import Report
from tests.support.tiers import in_integration, in_release


def assert_enough_work(report: Report) -> None:
    """Require that the run had enough operations and faults for its success to mean something."""
    print(report)
    assert report.operations >= scenario.OPERATIONS_MIN
    assert report.counts["faults"] >= scenario.FAULTS_MIN
    assert report.counts["acknowledged"] > 100
    assert report.counts["reads"] > 50


@pytest.mark.costly("the simulation seed of the default tier")
@pytest.mark.parametrize(
    "seed", [100, *in_integration([102]), *in_release("campaigns", [49, 101, *range(103, 110)])]
)
def test_a_seed(seed: int) -> None:
    """These seeds are an arbitrary sample, except 49, in which a node misses the replacement of both peers.

    Any change of timing changes what a seed does, so a seed that has found a bug also needs a test that
    stages its situation.
    """
    assert_enough_work(scenario.run(seed))


@pytest.mark.release("campaigns")
def test_corruption_is_repaired() -> None:
    report = scenario.run(1, ("rot",))

    assert_enough_work(report)
    assert report.counts["repaired"] > 0


@pytest.mark.release
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("kind", KINDS)
def test_each_kind_of_fault_alone(kind: str) -> None:
    """Bug 37: one Raft implementation had twenty-one bugs, each under a fault that had never been tried."""
    assert_enough_work(scenario.run(1, (kind,)))


@pytest.mark.release
@pytest.mark.timeout(7200)
def test_everything_happens_within_some_seeds(tmp_path: Path) -> None:
    """A fault or an event that a report counts, but that never happens, is not tested."""
    report_path = tmp_path / "report.json"

    assert campaign.main(["--seeds", "1000..1099", "--quiet", "--json", str(report_path)]) == 0

    report = json.loads(report_path.read_text())
    assert report["never_happened"] == []
    assert sorted(report["seeds_by_kind"]) == sorted(KINDS)


@pytest.mark.integration
def test_a_seed_mixes_kinds() -> None:
    drawn = [draw(Random(seed)) for seed in range(200)]
    counts = Counter(kind for kinds in drawn for kind in kinds)

    assert {len(kinds) for kinds in drawn} >= {1, 2, 3, len(counts)}, "seeds have one, a few or all kinds"
    assert min(counts.values()) > 20, "each kind is in more than a tenth of the seeds"
    assert counts.keys() == KINDS.keys()


@pytest.mark.release("campaigns")
def test_the_same_seeds_give_the_same_output(tmp_path: Path) -> None:
    """The reports are equal byte for byte, with any hashing of strings and any number of processes."""

    def run_campaign(hash_seed: str, jobs: int) -> tuple[bytes, dict[str, object]]:
        path = tmp_path / f"{hash_seed}.json"
        arguments = ["--seeds", "7..8", "--kinds", "crash,clock", "--jobs", str(jobs), "--json", str(path)]
        environment = dict(os.environ, PYTHONHASHSEED=hash_seed)
        completed = subprocess.run(
            [sys.executable, "-m", "tests.campaigns.sim.campaign", *arguments],
            env=environment,
            capture_output=True,
            check=True,
        )

        # Leave out the measured times: their section of the report, and the last line of the output.
        report = json.loads(path.read_text())
        del report["measured"]
        return completed.stdout.rsplit(b"\n", 2)[0], report

    assert run_campaign(hash_seed="1", jobs=1) == run_campaign(hash_seed="2", jobs=2)


@pytest.mark.integration
def test_a_failing_seed_prints_the_command_that_repeats_it(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(scenario, "RECOVERY_LIMIT_S", 0.01)  # No cluster is that fast.

    assert campaign.main(["--seeds", "5", "--kinds", "clock,crash", "--quiet"]) == 1

    assert "repeat it with: scripts/campaign sim --seeds 5 --kinds clock,crash\n" in capsys.readouterr().out


@pytest.mark.parametrize("seeds", ["5..3", "x", ""])
def test_bad_seeds_are_a_usage_error(seeds):
    """Bug: an empty range passed."""
    with pytest.raises(SystemExit) as ended:
        campaign.main(["--seeds", seeds])
    assert ended.value.code == 2  # argparse's status for a usage error


TEST_PROCESS_ID = os.getpid()
STOPPING_SEED = 5


def _passed(seed: int, *, operations: int = 1, steps: int = 1, cpu_s: float = 0.0) -> campaign.Outcome:
    """Return the outcome of a seed that has passed, without running it."""
    report = Report(seed, ("clock",), digest="", steps=steps, virtual_s=1.0, operations=operations, counts={})
    return campaign.Outcome(seed, report, failure="", cpu_s=cpu_s)


def _pass_and_stop_campaign(seed: int, **_options: object) -> campaign.Outcome:
    """Replace `run_one`: seed N passes with N operations, and STOPPING_SEED sends SIGTERM to the campaign."""
    if seed == STOPPING_SEED:
        os.kill(TEST_PROCESS_ID, signal.SIGTERM)
    return _passed(seed, operations=seed)


@pytest.mark.integration
@pytest.mark.parametrize("jobs", ["1", "3"])
def test_a_campaign_that_is_stopped_reports_exactly_what_was_done(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, jobs: str
) -> None:
    """Bug: a long campaign that was stopped lost its totals, or those of up to a hundred seeds."""
    monkeypatch.setattr(campaign, "run_one", _pass_and_stop_campaign)
    report_path = tmp_path / "report.json"
    handler_before = signal.getsignal(signal.SIGTERM)

    status = campaign.main(["--seeds", "0..1000000", "--quiet", "--jobs", jobs, "--json", str(report_path)])

    # The seeds that had already begun are finished, and the totals cover all seeds up to the last.
    assert status == 0
    report = json.loads(report_path.read_text())
    last_seed = report["last_seed"]
    assert STOPPING_SEED <= last_seed < STOPPING_SEED + 2 * int(jobs)
    assert report["seeds"] == last_seed + 1
    assert report["operations"] == sum(range(last_seed + 1))

    # Neither the signal handler nor a temporary file is left behind.
    assert signal.getsignal(signal.SIGTERM) is handler_before
    assert list(tmp_path.iterdir()) == [report_path]


@pytest.mark.integration
def test_a_seed_whose_process_ends_fails_and_the_others_continue(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """An ordinary process pool would wait forever for the result of a process that the kernel has killed."""

    def die_at_seed_3(seed: int, **_options: object) -> campaign.Outcome:
        if seed == 3:
            os.kill(os.getpid(), signal.SIGKILL)
        return _passed(seed, operations=1)

    monkeypatch.setattr(campaign, "run_one", die_at_seed_3)
    report_path = tmp_path / "report.json"

    assert campaign.main(["--seeds", "0..9", "--quiet", "--jobs", "2", "--json", str(report_path)]) == 1

    report = json.loads(report_path.read_text())
    assert report["failed"] == [3]
    assert report["seeds"] == 10
    assert report["operations"] == 9
    assert "FAILED seed 3: its process ended without a word" in capsys.readouterr().out


@pytest.mark.integration
def test_events_a_second_are_those_of_seeds_that_passed() -> None:
    """Bug: a seed that was stuck until its time limit made the others look slow."""
    summary = campaign.Summary()
    summary.add(_passed(1, steps=100, cpu_s=2.0))
    summary.add(campaign.Outcome(2, report=None, failure="FAILED seed 2", cpu_s=98.0))

    assert summary.rate == 100 / 2.0
    assert summary.cpu_s == 2.0 + 98.0


@pytest.mark.integration
def test_a_pool_takes_no_more_seeds_than_it_has_processes_for() -> None:
    """Bug: when a campaign's time was up, the seeds that a pool had taken in advance ran on for minutes."""
    taken = []

    def seeds() -> Iterator[int]:
        for seed in itertools.count():
            taken.append(seed)
            yield seed

    jobs = 3
    outcomes = campaign._run_in_order(seeds(), lambda seed: _passed(seed + 10), jobs)

    first_seeds = [next(outcomes).seed for _ in range(4)]

    assert first_seeds == [10, 11, 12, 13]
    assert len(taken) <= len(first_seeds) + jobs
