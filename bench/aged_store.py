"""Disk space of a store of 44 MB after 15 updates of each row and mass deletes, beside RocksDB."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.harness import baseline, peers
from bench.harness.measured import Measured, progress
from bench.harness.stage import OURS, THEIRS, Stage
from bench.harness.ycsb_workloads import RECORD_BYTES
from tests.support.releases import ROOT

_MEGABYTES, _QUICK_MEGABYTES, _LARGE_MEGABYTES = 44, 11, 220
_DISTRIBUTIONS = ("uniform", "zipfian")
_PHASES = {
    "mean": "mean over all ages",
    "worst": "worst age",
    "deleted": "after deleting nine tenths",
    "compacted": "after compact",
}
_SIZES = {"tables": "table files", "backup": "backup"}


def measure(stage: Stage) -> Measured:
    """One round is enough for bytes. Each printed ratio is that of the worse key distribution."""
    default = _QUICK_MEGABYTES if stage.quick else _LARGE_MEGABYTES if stage.large else _MEGABYTES
    records = (stage.megabytes or default) * 10**6 // RECORD_BYTES

    def age(label: str, kind: str, release: Path) -> dict[str, float]:
        def run(keys: str) -> dict[str, float]:
            costs = baseline.run_module(
                release, "bench.harness.aging", kind, stage.root / keys, records, keys
            )
            return {f"{keys}_{name}": value for name, value in costs.items()}

        progress(f"aged_store: {label}, {records:,} records")
        with ThreadPoolExecutor() as pool:
            uniform, zipfian = pool.map(run, _DISTRIBUTIONS)
        return uniform | zipfian

    ours = age("neumann", "neumann", ROOT) if OURS in stage.sides else {}
    others = {}
    if THEIRS in stage.sides:
        if stage.against:
            release = baseline.install(stage.root, stage.against)
            others[stage.against] = age(stage.against, "neumann", release.directory)
        if "rocksdict" in peers.installed():
            others["RocksDB"] = age("RocksDB", "rocksdb", ROOT)
    return _result(ours, others, stage.against)


def _result(ours: dict[str, float], others: dict[str, dict[str, float]], against: str | None) -> Measured:
    if ours and against in others:
        for keys in _DISTRIBUTIONS:
            written = f"{keys}_written_per_byte"
            ours[f"{keys}_written_ratio"] = ours[written] / others[against][written]
    meanings = {
        f"{size}_{phase}": f"the {what} of a fresh load, {when}"
        for size, what in _SIZES.items()
        for phase, when in _PHASES.items()
    } | {
        "directory_worst": "the data directory of a fresh load, worst age",
        "unpinned_worst": "the same without the snapshots of the backups",
        "written_per_byte": "the bytes of the updates are written to disk",
        "written_ratio": f"the bytes that {against} writes during the updates",
    }
    for name in meanings:
        for figures in (ours, *others.values()):
            if f"uniform_{name}" in figures:
                figures[name] = max(figures[f"{keys}_{name}"] for keys in _DISTRIBUTIONS)
        if beside := [f"{peer}: {figures[name]:.2f}" for peer, figures in others.items() if name in figures]:
            meanings[name] += f" ({', '.join(beside)})"
    theirs = {f"{peer}_{name}": value for peer, figures in others.items() for name, value in figures.items()}
    return Measured.of_ratios("aged_store", meanings, [{OURS: ours, THEIRS: theirs}], ", ".join(others))
