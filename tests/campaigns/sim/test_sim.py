"""Whole clusters under faults, on fixed seeds, and the simulation's own promises.

A failing seed prints the line that repeats it. scripts/campaign sim runs any number of seeds.
"""

from __future__ import annotations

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


def check(report: Report) -> None:
    print(report)
    assert report.operations >= scenario.OPERATIONS_MIN
    assert report.counts["faults"] >= scenario.FAULTS_MIN
    assert report.counts["acknowledged"] > 100
    assert report.counts["reads"] > 50


@pytest.mark.parametrize(
    "seed", [100, *in_integration([102]), *in_release("campaigns", [101, *range(103, 110)])]
)
def test_a_seed(seed: int) -> None:
    """These seeds are an arbitrary sample. Any change of timing changes what a seed does, so a seed that has
    found a bug also needs a test that stages its situation."""
    check(scenario.run(seed))


@pytest.mark.integration
def test_corruption_is_repaired() -> None:
    report = scenario.run(1, ("rot",))
    check(report)
    assert report.counts["repaired"] > 0


@pytest.mark.release
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("kind", KINDS)
def test_each_kind_of_fault_alone(kind: str) -> None:
    """Bug 37: one Raft had twenty-one bugs, each under some fault that nobody had tried."""
    check(scenario.run(1, (kind,)))


@pytest.mark.release
@pytest.mark.timeout(7200)
def test_everything_happens_within_some_seeds(tmp_path: Path) -> None:
    """If a report counts a fault or an event that never comes, nobody tests it."""
    report_path = tmp_path / "report.json"
    assert campaign.main(["--seeds", "1000..1099", "--quiet", "--json", str(report_path)]) == 0
    report = json.loads(report_path.read_text())
    assert report["never_happened"] == []
    assert sorted(report["seeds_by_kind"]) == sorted(KINDS)


@pytest.mark.integration
def test_a_seed_mixes_kinds() -> None:
    drawn = [draw(Random(seed)) for seed in range(200)]
    counts = Counter(kind for kinds in drawn for kind in kinds)
    assert {len(kinds) for kinds in drawn} >= {1, 2, 3, len(counts)}
    assert min(counts.values()) > 20
    assert counts.keys() == KINDS.keys()


@pytest.mark.integration
def test_a_seed_is_a_run(tmp_path: Path) -> None:
    """The same seeds give the same reports, byte for byte, even if sets and dicts of strings hash
    differently, and in any number of processes."""

    def run_campaign(hash_seed: str, jobs: int) -> tuple[bytes, dict[str, object]]:
        path = tmp_path / f"{hash_seed}.json"
        words = ["--seeds", "7..8", "--kinds", "crash,clock", "--jobs", str(jobs), "--json", str(path)]
        environment = dict(os.environ, PYTHONHASHSEED=hash_seed)
        ran = subprocess.run(
            [sys.executable, "-m", "tests.campaigns.sim.campaign", *words],
            env=environment,
            capture_output=True,
            check=True,
        )
        report = json.loads(path.read_text())
        del report["measured"]
        return ran.stdout.rsplit(b"\n", 2)[0], report

    assert run_campaign("1", 1) == run_campaign("2", 2)


@pytest.mark.integration
def test_a_failing_seed_prints_the_command_that_repeats_it(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(scenario, "RECOVERY_LIMIT_S", 0.01)
    assert campaign.main(["--seeds", "5", "--kinds", "clock,crash", "--quiet"]) == 1
    assert "repeat it with: scripts/campaign sim --seeds 5 --kinds clock,crash\n" in capsys.readouterr().out


@pytest.mark.parametrize("seeds", ["5..3", "x", ""])
def test_bad_seeds_are_a_usage_error(seeds):
    """Bug: an empty range passed."""
    with pytest.raises(SystemExit) as ended:
        campaign.main(["--seeds", seeds])
    assert ended.value.code == 2


def _count(seed: int, kinds: tuple[str, ...], keep_trace: bool, is_liveness: bool) -> campaign.Outcome:
    """Takes the place of a seed: the number of operations is its number."""
    report = Report(seed, ("clock",), "", 1, 1.0, seed, {})
    if seed == 5:
        os.kill(CAMPAIGN, signal.SIGTERM)
    return campaign.Outcome(seed, report, "", 0.0)


CAMPAIGN = os.getpid()


@pytest.mark.integration
@pytest.mark.parametrize("jobs", ["1", "3"])
def test_a_campaign_that_is_stopped_reports_exactly_what_was_done(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, jobs: str
) -> None:
    """A campaign of hours that was stopped lost its totals, or those of up to a hundred seeds."""
    monkeypatch.setattr(campaign, "run_one", _count)
    report_path = tmp_path / "report.json"
    before = signal.getsignal(signal.SIGTERM)
    assert (
        campaign.main(["--seeds", "0..1000000", "--quiet", "--jobs", jobs, "--json", str(report_path)]) == 0
    )
    report = json.loads(report_path.read_text())
    last = report["last_seed"]
    assert 5 <= last < 5 + 2 * int(jobs)
    assert report["seeds"] == last + 1
    assert report["operations"] == sum(range(last + 1))
    assert signal.getsignal(signal.SIGTERM) is before
    assert list(tmp_path.iterdir()) == [report_path]


@pytest.mark.integration
def test_a_seed_whose_process_ends_fails_and_the_others_continue(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A pool of processes waits for ever for the result of one that the kernel killed."""

    def die(seed: int, kinds: tuple[str, ...], keep_trace: bool, is_liveness: bool) -> campaign.Outcome:
        if seed == 3:
            os.kill(os.getpid(), signal.SIGKILL)
        return campaign.Outcome(seed, Report(seed, ("clock",), "", 1, 1.0, 1, {}), "", 0.0)

    monkeypatch.setattr(campaign, "run_one", die)
    report_path = tmp_path / "report.json"
    assert campaign.main(["--seeds", "0..9", "--quiet", "--jobs", "2", "--json", str(report_path)]) == 1
    report = json.loads(report_path.read_text())
    assert report["failed"] == [3]
    assert report["seeds"] == 10
    assert report["operations"] == 9
    assert "FAILED seed 3: its process ended without a word" in capsys.readouterr().out


@pytest.mark.integration
def test_events_a_second_are_those_of_seeds_that_passed() -> None:
    """A seed that was stuck until its time limit made the others look slow."""
    summary = campaign.Summary()
    summary.add(campaign.Outcome(1, Report(1, ("clock",), "", 100, 1.0, 1, {}), "", 2.0))
    summary.add(campaign.Outcome(2, None, "FAILED seed 2", 98.0))
    assert (summary.rate, summary.cpu_s) == (50.0, 100.0)


@pytest.mark.integration
def test_a_pool_takes_no_more_seeds_than_it_has_processes_for() -> None:
    """If a campaign ends by the clock, the seeds that a pool had taken in advance ran on for minutes."""
    taken = []

    def seeds() -> Iterator[int]:
        for seed in itertools.count():
            taken.append(seed)
            yield seed

    outcomes = campaign._outcomes(seeds(), lambda seed: _count(seed + 10, (), False, False), 3)
    assert [next(outcomes).seed for _ in range(4)] == [10, 11, 12, 13]
    assert len(taken) <= 4 + 3
