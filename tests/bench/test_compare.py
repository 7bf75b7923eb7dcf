"""How a benchmark's rounds become a ratio and a report, and which benchmarks exist.

A `Result` has a name, the figure that it compares, the peer's name, and its rounds. Each round has the
`Figures` of two sides: OURS is neumann, and THEIRS the peer. No benchmark runs here, and all figures are made
up.
"""

import json
from pathlib import Path

import pytest

import bench
from bench.__main__ import Report
from bench.catalog import benchmarks
from bench.harness.compare import Result
from bench.harness.load import Figures, LoadFailed, Missing
from bench.harness.stage import OURS, THEIRS, Stage
from tests.support.process import StartFailed


def figures(rate: float, p50_ms: float = 1.0, max_ms: float = 9.0) -> Figures:
    return Figures(rate, p50_ms, p99_ms=5.0, max_ms=max_ms, cpu_us=20.0)


def test_the_ratio_is_the_median_over_neighbouring_rounds() -> None:
    # The machine's speed halved after the first pair, so the ratio of the sides' medians would be 12.
    rounds = (
        {OURS: figures(100), THEIRS: figures(10)},
        {OURS: figures(50), THEIRS: figures(5)},
        {OURS: figures(60), THEIRS: figures(5)},
    )
    result = Result("example", "rate", "etcd", rounds)

    assert result.ratio == 10
    assert result.side(OURS) == figures(60)
    assert result.to_json()["theirs"]["rate"] == 5
    assert json.loads(json.dumps(result.to_json())) == result.to_json()


def test_a_shorter_latency_is_a_higher_ratio_and_the_worst_maximum_counts() -> None:
    rounds = [{OURS: figures(1, p50_ms=0.5, max_ms=ms), THEIRS: figures(1)} for ms in (3, 70, 4)]
    result = Result("example", "p50_ms", "etcd", tuple(rounds))

    assert result.ratio == 2
    assert result.ratio_line().endswith("2.00x against etcd, p50_ms (0.50 of its)")
    ours = result.side(OURS)
    assert ours is not None
    assert ours.max_ms == 70


def test_the_json_of_a_result() -> None:
    as_json = Result("example", "rate", "etcd", ({OURS: figures(100), THEIRS: figures(10)},)).to_json()

    assert as_json.keys() == {"name", "ours", "peer", "theirs", "ratio", "rounds"}
    assert as_json["rounds"] == [{"ours": as_json["ours"], "theirs": as_json["theirs"]}]
    assert as_json["ours"].keys() == {"rate", "p50_ms", "p99_ms", "max_ms", "cpu_us"}


@pytest.mark.parametrize(
    "failure", [LoadFailed("wrong answer"), StartFailed("n1 ended"), TimeoutError("slow")]
)
def test_a_benchmark_that_fails_loses_no_other(tmp_path: Path, failure: Exception) -> None:
    def fails(_: Stage) -> Result:
        raise failure

    def lacks_a_package(_: Stage) -> Result:
        raise Missing("golang-go")

    file = tmp_path / "out.json"
    report = Report(file, machine={})
    stage = Stage(tmp_path)

    report.run("a", lambda _: Result("a", "rate", "etcd", ({OURS: figures(1)},)), stage)
    report.run("b", fails, stage)
    report.run("c", lacks_a_package, stage)
    report.run("d", lambda _: Result("d", "rate", "etcd", ({OURS: figures(1)},)), stage)

    assert [result["name"] for result in json.loads(file.read_text())] == ["a", "d"]
    # A benchmark whose peer is not installed is skipped, which is not a failure.
    assert report.failures == [f"b failed: {failure}"]


def test_one_side_alone_has_no_ratio() -> None:
    result = Result("example", "rate", "etcd", ({THEIRS: figures(10)},))

    assert result.ratio is None
    assert result.side(OURS) is None
    assert result.to_json()["ours"] is None


@pytest.mark.parametrize("name", benchmarks())
def test_a_benchmark_says_what_it_measures(name: str) -> None:
    lines = benchmarks()[name].description.splitlines()
    assert len(lines) == 1
    assert lines[0].endswith(".")


def test_every_module_that_measures_is_in_the_catalog() -> None:
    files = Path(bench.__file__).parent.glob("*.py")
    measuring_modules = {file.stem for file in files if "\ndef measure(" in file.read_text()}

    assert measuring_modules
    assert measuring_modules <= benchmarks().keys()
