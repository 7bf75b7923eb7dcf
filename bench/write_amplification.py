"""Bytes written to disk for each byte of rows: small ones beside RocksDB and LevelDB, and ones of 100 KB."""

from __future__ import annotations

import shutil
import statistics
from collections.abc import Collection
from pathlib import Path

from bench.harness import baseline, peers
from bench.harness.measured import Measured, progress
from bench.harness.stage import OURS, THEIRS, Stage
from tests.support.releases import ROOT

_PUTS, _PUTS_QUICK = 2_000_000, 200_000
_MEGABYTES, _MEGABYTES_QUICK = 1000, 200


def measure(stage: Stage) -> Measured:
    """One round is enough: bytes hardly depend on the speed of the moment."""
    puts = _PUTS_QUICK if stage.quick else _PUTS
    megabytes = stage.megabytes or (_MEGABYTES_QUICK if stage.quick else _MEGABYTES)
    by_size = _large(stage, ROOT, megabytes)
    ours = _small(stage, ROOT, OURS, puts) | _summary("large", by_size.values())
    others = {}
    if THEIRS in stage.sides:
        others = {name: _small(stage, ROOT, name, puts) for name in peers.installed()}
        if stage.against:
            release = baseline.install(stage.root, stage.against).directory
            earlier_by_size = _large(stage, release, megabytes)
            earlier = _small(stage, release, OURS, puts) | _summary("large", earlier_by_size.values())
            others[stage.against] = earlier
            ours["small_ratio"] = ours["write_amplification"] / earlier["write_amplification"]
            ours |= _summary("large_ratio", [by_size[size] / earlier_by_size[size] for size in by_size])
    meanings = {
        "write_amplification": f"bytes on disk for each byte of {puts:,} random puts",
        "small_ratio": f"  against {stage.against}",
        "large_mean": f"the same for values of 100 KB, mean over store sizes up to {megabytes:,} MB",
        "large_worst": "  worst size",
        "large_ratio_mean": f"  against {stage.against}, mean",
        "large_ratio_worst": f"  against {stage.against}, worst size",
    }
    theirs = {f"{peer}_{name}": value for peer, figures in others.items() for name, value in figures.items()}
    rounds = [{OURS: ours, THEIRS: theirs}]
    return Measured.of_ratios("write_amplification", meanings, rounds, ", ".join(others))


def _small(stage: Stage, release: Path, side: str, puts: int) -> dict[str, float]:
    progress(f"write_amplification: {puts:,} puts, {side}, from {release}")
    directory = stage.root / "small-puts"
    figures = baseline.run_module(release, "bench.harness.random_puts", side, directory, puts)
    shutil.rmtree(directory)
    return figures


def _large(stage: Stage, release: Path, megabytes: int) -> dict[str, float]:
    progress(f"write_amplification: {megabytes:,} MB of large values, from {release}")
    directory = stage.root / "large-puts"
    by_size = baseline.run_module(release, "bench.harness.large_puts", directory, megabytes)
    shutil.rmtree(directory)
    progress("  " + ", ".join(f"{size} MB: {figure:.2f}" for size, figure in by_size.items()))
    return by_size


def _summary(name: str, figures: Collection[float]) -> dict[str, float]:
    return {f"{name}_mean": statistics.mean(figures), f"{name}_worst": max(figures)}
