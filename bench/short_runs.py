"""CPU time of a program that opens its store, puts a row and closes it, over 3,000 runs.

There are three kinds of store: plain, shared, and protected by a repository in a directory. The ratio of each
compares runs 2,500 to 3,000 with runs 500 to 1,000. The machine's speed drifts, so these periods alternate,
on two stores. A measured run is a new process, and its time includes Python's start, the node process and its
helpers. The runs before a period are a loop in one process. With --quick, there are 18 runs instead of 3,000,
which only shows that the benchmark works.

Figures, for each KIND:
    KIND_early_cpu_ms, KIND_late_cpu_ms   the mean CPU time of a run in the two periods
    KIND_growth                           the second over the first
    KIND_directory_mb                     the data directory after the last run
    KIND_published_snapshots              the snapshots in it
"""

import os
import resource
import statistics
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.harness.measured import Measured, progress
from bench.harness.stage import OURS, Stage
from neumann.format.names import Paths
from tests.support.repositories import created

_RUNS, _RUNS_QUICK = 3000, 18
_PERIODS = 6
_KINDS = ("protected", "shared", "plain")
_PROGRAM = """
import contextlib, ctypes, os, sys
import neumann.sync

assert ctypes.CDLL(None).prctl(36, 1, 0, 0, 0) == 0  # PR_SET_CHILD_SUBREAPER
kind, root, *numbers = sys.argv[1:]
arguments = {"plain": {}, "shared": {"shared": True}, "protected": {"protect": f"{root}/repo"}}[kind]
for number in numbers:
    with neumann.sync.open(f"{root}/data", **arguments) as db:
        db.put("runs", number, 1)

with contextlib.suppress(ChildProcessError):
    while True:
        os.wait()
"""
"""The program adopts the detached node process and waits for it, so its CPU time includes all processes."""


class _Store:
    """A store in the directory `root`, and the number of runs that it has had."""

    def __init__(self, kind: str, root: Path) -> None:
        self.kind = kind
        self.root = root
        self._runs = 0
        root.mkdir(parents=True)
        if kind == "protected":
            created(root / "repo")

    def run(self, count: int) -> None:
        """Do the next `count` runs in one new process."""
        # Without cached bytecode, compiling would take most of a run, and hide any growth.
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
        numbers = map(str, range(self._runs, self._runs + count))
        command = [sys.executable, "-c", _PROGRAM, self.kind, str(self.root), *numbers]
        subprocess.run(command, env=environment, check=True)
        self._runs += count

    def measure_run_ms(self) -> float:
        """Do one run, and return its CPU time. No other child process may end meanwhile."""
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        self.run(1)
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        return 1000 * (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)


def measure(stage: Stage) -> Measured:
    period_runs = (_RUNS_QUICK if stage.quick else _RUNS) // _PERIODS
    root = stage.root / "short_runs"
    young = [_Store(kind, root / kind / "young") for kind in _KINDS]
    old = [_Store(kind, root / kind / "old") for kind in _KINDS]

    progress("short_runs: doing the runs before the measured periods")
    counts = [period_runs] * len(young) + [(_PERIODS - 1) * period_runs] * len(old)
    with ThreadPoolExecutor(len(counts)) as threads:
        list(threads.map(_Store.run, [*young, *old], counts))

    figures: dict[str, float] = {}
    for young_store, old_store in zip(young, old, strict=True):
        compared = _compare(young_store, old_store, period_runs)
        figures |= {f"{old_store.kind}_{name}": value for name, value in compared.items()}
        progress(f"short_runs: a run of the {old_store.kind} store grew to {compared['growth']:.2f}x")

    meaning = "CPU time of a run in the last sixth over that in the second"
    meanings = {f"{kind}_growth": f"{meaning}, {kind}" for kind in _KINDS}
    return Measured.of_ratios("short_runs", meanings, [{OURS: figures}], peer="")


def _compare(young: _Store, old: _Store, runs: int) -> dict[str, float]:
    """Run the program on both stores in turn, and return the figures of their kind."""
    pairs = [(young.measure_run_ms(), old.measure_run_ms()) for _ in range(runs)]
    early_ms, late_ms = map(statistics.fmean, zip(*pairs, strict=True))

    # Snapshots link to the store's files, which count once.
    directory = old.root / "data"
    file_bytes = {path.stat().st_ino: path.stat().st_size for path in directory.rglob("*") if path.is_file()}
    return {
        "early_cpu_ms": early_ms,
        "late_cpu_ms": late_ms,
        "growth": late_ms / early_ms,
        "directory_mb": sum(file_bytes.values()) / 1e6,
        "published_snapshots": len(os.listdir(Paths(str(directory)).snapshots)),
    }
