"""Requests and CPU time of a job without a volume, with 1,000 timelines in its repository and with 10."""

# Also the memory of its largest process, after a year of hourly runs and after 30 runs.

from __future__ import annotations

import os
import resource
import shutil
import subprocess
from pathlib import Path

from bench.harness.load import LoadFailed
from bench.harness.measured import Measured, Round, progress, tell
from bench.harness.stage import OURS, Stage
from tests.support.bucket import LOCATION, Bucket, serving
from tests.support.cluster import BIN
from tests.support.many_starts import peak_of_job, run_job, write_starts

_TIMELINES = {"few": 10, "many": 1000}
_KEPT_RUNS, _RUNS_OF_A_YEAR = 30, 8760
_EXPIRY = "records/log/expiry.json"
_MEANINGS = {
    "s3_requests": "the requests to S3 with 1,000 timelines as with 10, without pages of listings",
    "s3_cpu_s": "the CPU time, on S3",
    "directory_cpu_s": "the CPU time, in a directory",
    "expiring_requests": "the requests in the one run a day that also expires",
    "expiring_cpu_s": "the CPU time in that run",
    "memory_mib": "the memory after 8,760 starts as after 30",
}


def measure(stage: Stage) -> Measured:
    """A run is a new process that opens, writes once, and closes. Its CPU time includes its helpers."""
    root = stage.root / "many_starts"
    for size, timelines in _TIMELINES.items():
        progress(f"many_starts: writing {timelines:,} timelines")
        write_starts(root / size, timelines - 1)
        _fill_caches(root / size)
    rounds: list[Round] = []
    for number in range(1, stage.rounds + 1):
        few = _measure_copies(root / "few") | {"memory_mib": _memory_mib(root / "aged", _KEPT_RUNS)}
        many = _measure_copies(root / "many") | {"memory_mib": _memory_mib(root / "aged", _RUNS_OF_A_YEAR)}
        figures = {f"few_{name}": value for name, value in few.items()}
        figures |= {f"many_{name}": value for name, value in many.items()}
        figures |= {f"{name}_ratio": many[name] / few[name] for name in _MEANINGS}
        rounds.append({OURS: figures})
        tell("many_starts", number, stage.rounds, rounds[-1])
    shutil.rmtree(root)
    meanings = {f"{name}_ratio": meaning for name, meaning in _MEANINGS.items()}
    return Measured.of_ratios("many_starts", meanings, rounds, "")


def _fill_caches(repository: Path) -> None:
    """Real runs would have built the caches up one by one."""
    with serving(repository) as bucket:
        command = [str(BIN / "neumann-admin"), "expire", "--confirm", "--quiet", "--repo", LOCATION]
        subprocess.run(command, env=os.environ | bucket.environ, stdout=subprocess.DEVNULL, check=True)
        _run(repository, bucket)


def _measure_copies(original: Path) -> dict[str, float]:
    """Each run adds a timeline, so it gets a copy of the repository."""
    figures = {}
    for kind in ("directory", "s3", "expiring"):
        copy = shutil.copytree(original, original.with_name("copy"))
        if kind == "expiring":
            (copy / _EXPIRY).unlink()
        if kind == "directory":
            figures[f"{kind}_cpu_s"] = _run(copy)
        else:
            with serving(copy) as bucket:
                figures[f"{kind}_cpu_s"] = _run(copy, bucket)
                figures[f"{kind}_requests"] = bucket.requests - bucket.pages
                figures[f"{kind}_pages"] = bucket.pages
        shutil.rmtree(copy)
    return figures


def _run(repository: Path, bucket: Bucket | None = None) -> float:
    """The CPU time of one run. The bucket is served by this process, and does not count."""
    directory = repository.with_name("data")
    checks = _checks(repository)
    before_s = _children_cpu_s()
    run_job(directory, LOCATION if bucket else str(repository), bucket.environ if bucket else {})
    shutil.rmtree(directory)
    if _checks(repository) == checks or not (repository / _EXPIRY).exists():
        raise LoadFailed("a run ended before it had verified its backup and expired: the machine is too busy")
    return _children_cpu_s() - before_s


def _memory_mib(root: Path, runs: int) -> float:
    write_starts(root / "repo", _KEPT_RUNS, expired=runs - _KEPT_RUNS)
    peak_kib = peak_of_job(root / "data", str(root / "repo"))
    shutil.rmtree(root)
    return peak_kib / 1024


def _checks(repository: Path) -> set[Path]:
    return set(repository.glob("records/check/*"))


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
