"""Disk space of a store of 44 MB after 15 updates of each row and mass deletes, beside RocksDB.

It measures space amplification. harness/aging.py loads a store, updates it 15 times over, deletes nine tenths
of its rows and compacts it. The store's *age* is the number of updates for each row. This runs with uniform
and with Zipfian keys, on neumann, on RocksDB if it is installed, and on the release that --against names.

The 40,000 rows have 1.1 KB each, and are incompressible. At each age, the store is flushed, its merges are
awaited, and a backup is requested. The snapshot of such a backup stays for a day, so the data directory is
much larger than the table files. The bytes written include the log, but not the backups.

Figures:
    KEYS_SIZE_PHASE        a size (`_SIZES`) in a phase (`_PHASES`), over that of a fresh load; 1 is ideal
    KEYS_written_per_byte  the bytes written to disk for each byte of the updates
    KEYS_written_ratio     those bytes over the earlier release's

After the deletes, sizes are relative to a tenth of the fresh load. Without the prefix KEYS, a figure is that
of the worse key distribution. Those are the printed ratios.
"""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.harness import baseline, peers
from bench.harness.measured import Measured, progress
from bench.harness.stage import OURS, THEIRS, Stage
from bench.harness.ycsb_workloads import RECORD_BYTES
from tests.support.releases import ROOT

_MEGABYTES = 44
_QUICK_MEGABYTES = 11
_LARGE_MEGABYTES = 220
_DISTRIBUTIONS = ("uniform", "zipfian")
_PHASES = {
    "mean": "mean over all ages",
    "worst": "worst age",
    "deleted": "after deleting nine tenths",
    "compacted": "after compact",
}
_SIZES = {"tables": "table files", "backup": "backup"}


def measure(stage: Stage) -> Measured:
    """Age each store once. One round is enough for sizes.

    `stage` has the options of the run. Figures are grouped by side: OURS is neumann, THEIRS the peer.
    """
    records = _megabytes(stage) * 10**6 // RECORD_BYTES

    ours = _age(stage, records, label="neumann") if OURS in stage.sides else {}
    others = {}
    if THEIRS in stage.sides:
        if stage.against:
            release = baseline.install(stage.root, stage.against)
            others[stage.against] = _age(stage, records, label=stage.against, release=release.directory)
        if "rocksdict" in peers.installed():
            others["RocksDB"] = _age(stage, records, label="RocksDB", kind="rocksdb")
    return _result(ours, others, stage.against)


def _megabytes(stage: Stage) -> int:
    if stage.megabytes:
        return stage.megabytes
    if stage.quick:
        return _QUICK_MEGABYTES
    return _LARGE_MEGABYTES if stage.large else _MEGABYTES


def _age(
    stage: Stage, records: int, *, label: str, kind: str = "neumann", release: Path = ROOT
) -> dict[str, float]:
    """Age one store for each key distribution, in parallel processes. `ROOT` is this checkout."""

    def age_with(keys: str) -> dict[str, float]:
        costs = baseline.run_module(release, "bench.harness.aging", kind, stage.root / keys, records, keys)
        return {f"{keys}_{name}": value for name, value in costs.items()}

    progress(f"aged_store: {label}, {records:,} records")
    with ThreadPoolExecutor() as pool:
        uniform, zipfian = pool.map(age_with, _DISTRIBUTIONS)
    return uniform | zipfian


def _result(ours: dict[str, float], others: dict[str, dict[str, float]], against: str | None) -> Measured:
    """Derive the printed ratios from our figures, and from those of each peer in `others`."""
    if ours and against in others:
        for keys in _DISTRIBUTIONS:
            written = f"{keys}_written_per_byte"
            ours[f"{keys}_written_ratio"] = ours[written] / others[against][written]

    meanings = {
        f"{size}_{phase}": f"the {size_text} of a fresh load, {phase_text}"
        for size, size_text in _SIZES.items()
        for phase, phase_text in _PHASES.items()
    }
    meanings |= {
        "directory_worst": "the data directory of a fresh load, worst age",
        "unpinned_worst": "the same without the snapshots of the backups",
        "written_per_byte": "the bytes of the updates are written to disk",
        "written_ratio": f"the bytes that {against} writes during the updates",
    }

    # Each ratio is that of the worse key distribution. Its line also shows the peers' values.
    for name in meanings:
        for figures in (ours, *others.values()):
            if f"uniform_{name}" in figures:
                figures[name] = max(figures[f"{keys}_{name}"] for keys in _DISTRIBUTIONS)
        of_peers = [f"{peer}: {figures[name]:.2f}" for peer, figures in others.items() if name in figures]
        if of_peers:
            meanings[name] += f" ({', '.join(of_peers)})"

    theirs = {f"{peer}_{name}": value for peer, figures in others.items() for name, value in figures.items()}
    return Measured.of_ratios("aged_store", meanings, [{OURS: ours, THEIRS: theirs}], ", ".join(others))
