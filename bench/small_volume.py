"""Used space and refused writes in eight days of four workloads, on a large and a small file system.

One node with default settings runs for eight days of a fast clock, on a tmpfs whose used space is read
(harness/volume_week.py). Each workload has 100 MB of incompressible rows of 20 KB. The clock jumps only
between flushes and merges. The scrub runs, but the jumps leave it fewer passes than in a real week.

Each workload runs on two volumes. On the `large` one, a snapshot of each of the last seven days is then
restored. The `small` one has the size that docs/guides/sizing.md recommends, and refused writes are counted
there. --large adds 200 MB of rows on 1 GiB, which is less than recommended.

The figures are those of harness/volume_week.py, with the prefix WORKLOAD_VOLUME. WORKLOAD_ratio is the peak
of table files and snapshots on the large volume, over the live rows.
"""

import json
import subprocess
import sys
from pathlib import Path

from bench.harness.load import LoadFailed, Missing
from bench.harness.measured import Measured, progress
from bench.harness.stage import OURS, Stage
from bench.harness.volume_workloads import WORKLOADS
from neumann.config import Config
from tests.support.releases import ROOT

_MEGABYTES, _QUICK_MEGABYTES = 100, 10
_UNSHARE = ("unshare", "--map-root-user", "--mount")


def formula_bytes(live_bytes: int) -> int:
    """The volume that docs/guides/sizing.md recommends, without requested snapshots or backups."""
    config = Config()
    log_bytes = config.wal.retain_bytes_max + 2 * config.wal.segment_bytes_max
    return 6 * live_bytes + log_bytes + config.store.disk_free_bytes_min


def measure(stage: Stage) -> Measured:
    """One round is enough for bytes. `--large` adds a volume that is too small: 1 GiB for 200 MB of rows."""
    if subprocess.run([*_UNSHARE, "true"], capture_output=True, check=False).returncode:
        raise Missing("mounting a small file system needs root or user namespaces")
    megabytes = stage.megabytes or (_QUICK_MEGABYTES if stage.quick else _MEGABYTES)
    live_bytes = megabytes * 10**6
    volumes = {"large": (live_bytes, 2**40), "small": (live_bytes, formula_bytes(live_bytes))}
    if stage.large:
        volumes["undersized"] = (200 * 10**6, 2**30)
    figures: dict[str, float] = {}
    meanings = {}
    for workload in WORKLOADS:
        for volume, sizes in volumes.items():
            progress(f"small_volume: {workload} on the {volume} volume")
            week = run_week(stage.root / f"{workload}-{volume}", workload, *sizes)
            figures |= {f"{workload}_{volume}_{name}": value for name, value in week.items()}
        figures[f"{workload}_ratio"] = figures[f"{workload}_large_tables_and_snapshots_peak_mb"] / megabytes
        meanings[f"{workload}_ratio"] = (
            f"the live rows in table files and snapshots: {workload} "
            f"({figures[f'{workload}_small_refused_hours']} hours with refusals on the small volume)"
        )
    return Measured.of_ratios("small_volume", meanings, [{OURS: figures}], "")


def run_week(directory: Path, workload: str, live_bytes: int, volume_bytes: int) -> dict[str, float]:
    """Run one workload in a process of its own. Its volume disappears with it, even after a kill."""
    arguments = map(str, (directory.resolve(), workload, live_bytes, volume_bytes))
    command = [*_UNSHARE, sys.executable, "-m", "bench.harness.volume_week", *arguments]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        raise LoadFailed(f"{workload} on {volume_bytes:,} bytes exited with status {done.returncode}")
    return dict(json.loads(done.stdout))
