"""Peak memory of a protected server and its helpers, and resident size by the number of rows."""

from __future__ import annotations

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
_MEGABYTES, _QUICK_MEGABYTES = (100, 1000), (100,)
_SIZES = (100_000, 5_000_000)
_QUICK_SIZES = (100_000, 500_000)
_GETS, _PUTS, _SCANNED_ROWS, _IN_FLIGHT = 100_000, 50_000, 500_000, 64


def measure(stage: Stage) -> Measured:
    """One round. The peaks vary with the background jobs that happen to overlap."""
    ours = _peaks(stage)
    ours["peak_ratio"] = max(ours.values()) / _PEAK_MIB_MAX
    meanings = {"peak_ratio": f"the highest peak over the limit of {_PEAK_MIB_MAX} MiB"}
    if not stage.combination:
        small, large = _QUICK_SIZES if stage.quick else _SIZES
        for rows in (small, large):
            figures = _load(stage.root / f"memory-{rows}", rows)
            ours |= {f"{name}_at_{rows}": figure for name, figure in figures.items()}
        ours["growth_ratio"] = ours[f"resident_mib_at_{large}"] / ours[f"resident_mib_at_{small}"]
        meanings["growth_ratio"] = f"resident size at {large:,} rows over that at {small:,}"
    return Measured.of_ratios("memory", meanings, [{OURS: ours}], "")


def _peaks(stage: Stage) -> dict[str, float]:
    default_sizes = _QUICK_MEGABYTES if stage.quick else _MEGABYTES
    figures: dict[str, float] = {}
    for megabytes in (stage.megabytes,) if stage.megabytes else default_sizes:
        for combination in (stage.combination,) if stage.combination else peak_memory.COMBINATIONS:
            name = f"{combination}_{megabytes}".replace("-", "_")
            peaks = peak_memory.peaks_mib(stage.root / name, combination, megabytes)
            figures |= {f"{name}_{phase}_mib": peak for phase, peak in peaks.items()}
    return figures


def _load(root: Path, rows: int) -> dict[str, float]:
    progress(f"memory: filling {rows:,} rows")
    cluster = Cluster(root, ("n1",))
    member = cluster["n1"]
    filled.fill_member(member.data, rows, member.id, member.address)
    with cluster:
        cluster.start("--bootstrap")
        assert member.process is not None
        found = {"started_mib": mib(member.process.pid, "VmRSS")}
        asyncio.run(_use(cluster.contact, rows))
        found["resident_mib"] = mib(member.process.pid, "VmRSS")
        found["peak_mib"] = mib(member.process.pid, "VmHWM")
    return found


async def _use(contact: str, rows: int) -> None:
    """Random gets that fill the caches, random puts that are flushed and merged, and a long scan."""
    rng = random.Random(11)
    slots = asyncio.Semaphore(_IN_FLIGHT)
    async with neumann.connect(contact) as store:

        async def get(number: int) -> None:
            async with slots:
                assert await store.get(filled.TABLE, filled.key(number)) is not None

        async def put(number: int) -> None:
            async with slots:
                await store.put(filled.TABLE, filled.key(number), filled.value(rng).hex()[:98])

        await asyncio.gather(*(get(rng.randrange(rows)) for _ in range(_GETS)))
        await asyncio.gather(*(put(rng.randrange(rows)) for _ in range(_PUTS)))
        async for _ in store.scan(filled.TABLE, limit=min(rows, _SCANNED_ROWS)):
            pass


def mib(pid: int, name: str) -> float:
    """A size of a process that its `status` in /proc names."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    (kib,) = [int(line.split()[1]) for line in lines if line.startswith(f"{name}:")]
    return kib / 1024
