"""Describes the machine on which the figures were taken, for the last line of the report of `scripts/bench`.

Absolute figures depend mostly on the speed of Python and on the cost of a sync, so both are measured briefly.
"""

import os
import platform
import re
import statistics
import time
from pathlib import Path

_SYNCS = 200
_BLOCK = b"\0" * 4096


def describe(root: Path) -> dict[str, object]:
    """Return the cores and their load, the interpreter, and the file system of `root` with its sync time."""
    return {
        "processor": processor(),
        "cores": len(os.sched_getaffinity(0)),
        "load_average": round(os.getloadavg()[0], 1),
        "kernel": platform.release(),
        "python": platform.python_version(),
        "python_loop_ns": round(python_loop_ns()),
        "file_system": file_system(root),
        "fdatasync_us": round(fdatasync_us(root)),
    }


def processor() -> str:
    """Return the processor's model, or its architecture if the kernel names no model."""
    model = re.search(r"^model name\s*: (.+)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return model[1] if model else platform.machine()


def python_loop_ns() -> float:
    """Return the time of one turn of an empty loop, which shows whether Python is an optimised build."""
    turns = 1_000_000
    begin = time.perf_counter_ns()
    for _ in range(turns):
        pass
    return (time.perf_counter_ns() - begin) / turns


def fdatasync_us(root: Path) -> float:
    """Return the median time of an fdatasync after an append of 4 KiB."""
    path = root / "fdatasync"
    handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    try:
        times_ns = []
        for _ in range(_SYNCS):
            os.write(handle, _BLOCK)
            begin = time.perf_counter_ns()
            os.fdatasync(handle)
            times_ns.append(time.perf_counter_ns() - begin)
    finally:
        os.close(handle)
        path.unlink()
    return statistics.median(times_ns) / 1000


def file_system(root: Path) -> str:
    """Return the type of the file system that holds `root`. On `tmpfs`, every figure is worthless."""
    candidates = []
    for line in Path("/proc/self/mounts").read_text().splitlines():
        _device, mount_point, kind, *_ = line.split()
        if root.resolve().is_relative_to(mount_point):
            candidates.append((len(mount_point), kind))

    # The longest mount point is the innermost one.
    _, innermost_kind = max(candidates, default=(0, "unknown"))
    return innermost_kind
