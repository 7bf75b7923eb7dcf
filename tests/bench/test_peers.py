"""The benchmarks with optional peers run at a small size, and give a ratio for each peer that is installed.

A benchmark's `measure` takes a `Stage` with the options of the run, and returns a `Measured`. Its
`ratio_line` has one line for each ratio, and its JSON has the figures of neumann ("ours") and of the peers
("theirs"). The benchmarks' own docstrings explain those figures.
"""

import math

import pytest

from bench import aged_store, litestream, shared, single_calls, sql_join, store_size, ycsb
from bench.harness.load import Missing, require_conda
from bench.harness.measured import Measured
from bench.harness.stage import OURS, Stage
from tests.support.releases import LAST

pytestmark = pytest.mark.integration


def is_installed(program):
    try:
        require_conda(program)
    except Missing:
        return False
    return True


def test_a_missing_program_comes_with_the_command_that_installs_it():
    with pytest.raises(Missing, match=r"micromamba create .* conda-forge no-such-peer$"):
        require_conda("no-such-peer")


def test_each_measured_ratio_has_a_line_with_its_median():
    rounds = [{OURS: {"a": a, "c": 10 * a}} for a in (1, 2, 9)]  # No round has the figure "b".

    result = Measured.of_ratios("q", {"a": "first", "b": "no peer", "c": "third"}, rounds, "peer")

    assert result.ratio == 2
    lines = [line.split() for line in result.ratio_line().splitlines()]
    assert lines == [["q", "2.00x", "first"], ["q", "20.00x", "third"]]


@pytest.mark.release("benchmarks")
def test_shared(tmp_path_factory):
    root = tmp_path_factory.mktemp("b")  # The path of Valkey's socket must be short.

    result = shared.measure(Stage(root, rounds=1, seconds=0.2, warmup_s=0.0, quick=True))

    # Five ratios need Valkey: three of put, and two of update.
    ratios = 38 if is_installed("valkey-server") else 33
    assert len(result.ratio_line().splitlines()) == ratios
    figures = result.to_json()
    assert figures["theirs"]["update_4_diskcache_per_s"] > 0
    assert figures["ours"]
    assert all(0 < value < math.inf for value in figures["ours"].values())


@pytest.mark.release("benchmarks")
def test_litestream(tmp_path):
    """The benchmark itself compares every restored row."""
    result = litestream.measure(Stage(tmp_path, rounds=1, quick=True))

    ours = result.to_json()["ours"]
    assert 0 < ours["updates_mb"] < ours["repository_mb"]
    assert ours["restore_latest_s"] > 0
    assert ours["restore_time_s"] > 0
    if is_installed("litestream"):
        assert len(result.ratio_line().splitlines()) == 5  # the lag, two sizes and two restores
    else:
        assert result.ratio is None


@pytest.mark.release("benchmarks")
def test_store_size(tmp_path_factory):
    """The benchmark itself compares the restored and the reverted rows."""
    root = tmp_path_factory.mktemp("b")
    result = store_size.measure(Stage(root, rounds=1, sides=(OURS,), megabytes=20))

    ours = result.to_json()["ours"]
    # A restore downloads the backup about once, even if the verification of its first own backup is counted.
    assert 1 <= ours["restore_bytes_ratio"] <= 1.15
    assert ours["safe_bytes_ratio"] <= 1.3

    # The scenario of --large, a disaster and a revert, runs too.
    assert store_size.measure(Stage(root, large=True, megabytes=20)).ratio > 0


@pytest.mark.release("benchmarks")
def test_ycsb(tmp_path_factory):
    """The benchmark itself compares what both sides read."""
    result = ycsb.measure(Stage(tmp_path_factory.mktemp("b"), rounds=1, quick=True))

    assert len(result.ratio_line().splitlines()) == 6  # the workloads A to F


@pytest.mark.release("benchmarks")
def test_sql_join(tmp_path):
    """The benchmark itself compares the results of both sides."""
    result = sql_join.measure(Stage(tmp_path, rounds=1, quick=True))

    assert len(result.ratio_line().splitlines()) == 3  # the join, and two kinds of NOT EXISTS


@pytest.mark.release("benchmarks")
def test_single_calls(tmp_path):
    """The benchmark itself checks the result of each call."""
    result = single_calls.measure(Stage(tmp_path, rounds=1, against=LAST))

    assert len(result.ratio_line().splitlines()) == 4  # cancel, get, query and export


@pytest.mark.release("benchmarks")
def test_aged_store(tmp_path):
    figures = aged_store.measure(Stage(tmp_path, quick=True, against=LAST)).to_json()

    # Each size is a multiple of that of a fresh load.
    assert figures["theirs"][f"{LAST}_backup_compacted"] <= 1.1
    assert figures["ours"]["tables_compacted"] <= 1.1
    assert figures["ours"]["backup_compacted"] <= 1.1
    assert figures["ours"]["written_ratio"] > 0
