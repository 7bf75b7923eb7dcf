"""Peak memory of a protected server and its helpers, and resident size by the number of rows.

It checks the memory that docs/guides/sizing.md recommends. A *protected* server backs itself up continuously,
and *helpers* are the processes that run its heavy jobs. There are two parts:

1. harness/peak_memory.py takes a server through a load, a backup, an outage, a restore and other phases, for
   each *combination* of a value size and a kind of repository. The figures COMBINATION_MB_PHASE_mib are the
   peaks, and `peak_ratio` is the highest of them over the limit. It should stay below 1.
2. A server with few rows and one with many serve the same requests. The figures `started_mib`, `resident_mib`
   and `peak_mib`, each with the suffix at_ROWS, are the resident size before, after and at most. At a
   `growth_ratio` of 1, memory does not depend on the number of rows.

The combinations named `large` have values of 100 KB, and those named `s3` an encrypted repository on MinIO.
While it runs, the benchmark prints how each peak divides among the processes.
"""

import asyncio
import random
from pathlib import Path

import neumann
from bench.harness import filled, peak_memory
from bench.harness.measured import Measured, progress
from bench.harness.stage import OURS, Stage
from tests.support.cluster import Cluster

_PEAK_MIB_MAX = 480
"""It leaves some of the 512 MiB in docs/guides/sizing.md for code and the page cache."""
_MEGABYTES = (100, 1000)
_QUICK_MEGABYTES = (100,)
_ROW_COUNTS = (100_000, 5_000_000)
_QUICK_ROW_COUNTS = (100_000, 500_000)
_GETS = 100_000
_PUTS = 50_000
_SCANNED_ROWS = 500_000
_IN_FLIGHT = 64


def measure(stage: Stage) -> Measured:
    """Measure one round. The peaks vary with the background jobs that happen to overlap.

    `stage` has the options of the run. There is no peer, so all figures belong to the side OURS.
    """
    ours = _peaks(stage)
    ours["peak_ratio"] = max(ours.values()) / _PEAK_MIB_MAX
    meanings = {"peak_ratio": f"the highest peak over the limit of {_PEAK_MIB_MAX} MiB"}

    if not stage.combination:
        small, large = _QUICK_ROW_COUNTS if stage.quick else _ROW_COUNTS
        for rows in (small, large):
            figures = _resident_sizes(stage.root / f"memory-{rows}", rows)
            ours |= {f"{name}_at_{rows}": figure for name, figure in figures.items()}
        ours["growth_ratio"] = ours[f"resident_mib_at_{large}"] / ours[f"resident_mib_at_{small}"]
        meanings["growth_ratio"] = f"resident size at {large:,} rows over that at {small:,}"
    return Measured.of_ratios("memory", meanings, [{OURS: ours}], "")


def _peaks(stage: Stage) -> dict[str, float]:
    """Return the peak of each phase, for each amount of data and each combination that the options select."""
    default_sizes = _QUICK_MEGABYTES if stage.quick else _MEGABYTES
    sizes = (stage.megabytes,) if stage.megabytes else default_sizes
    combinations = (stage.combination,) if stage.combination else tuple(peak_memory.COMBINATIONS)

    figures: dict[str, float] = {}
    for megabytes in sizes:
        for combination in combinations:
            name = f"{combination}_{megabytes}".replace("-", "_")
            peaks = peak_memory.peaks_mib(stage.root / name, combination, megabytes)
            figures |= {f"{name}_{phase}_mib": peak for phase, peak in peaks.items()}
    return figures


def _resident_sizes(root: Path, rows: int) -> dict[str, float]:
    """Start a server with that many rows, and return its resident size before and after serving requests."""
    progress(f"memory: filling {rows:,} rows")
    cluster = Cluster(root, ("n1",))
    member = cluster["n1"]
    filled.fill_member(member.data, rows, member.id, member.address)

    with cluster:
        cluster.start("--bootstrap")
        assert member.process is not None
        figures = {"started_mib": mib(member.process.pid, "VmRSS")}
        asyncio.run(_send_requests(cluster.contact, rows))
        figures["resident_mib"] = mib(member.process.pid, "VmRSS")
        figures["peak_mib"] = mib(member.process.pid, "VmHWM")
    return figures


async def _send_requests(contact: str, rows: int) -> None:
    """Make random gets that fill the caches, random puts that are flushed and merged, and a long scan."""
    rng = random.Random(11)
    slots = asyncio.Semaphore(_IN_FLIGHT)
    async with neumann.connect(contact) as store:

        async def get(number: int) -> None:
            async with slots:
                assert await store.get(filled.TABLE, filled.key(number)) is not None

        async def put(number: int) -> None:
            async with slots:
                await store.put(
                    filled.TABLE, filled.key(number), filled.value(rng).hex()[: filled.TEXT_LENGTH]
                )

        await asyncio.gather(*(get(rng.randrange(rows)) for _ in range(_GETS)))
        await asyncio.gather(*(put(rng.randrange(rows)) for _ in range(_PUTS)))
        async for _ in store.scan(filled.TABLE, limit=min(rows, _SCANNED_ROWS)):
            pass


def mib(pid: int, name: str) -> float:
    """Return a field of /proc/PID/status in MiB, such as VmRSS (the resident size) or VmHWM (its peak)."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    (kib,) = [int(line.split()[1]) for line in lines if line.startswith(f"{name}:")]
    return kib / 1024
