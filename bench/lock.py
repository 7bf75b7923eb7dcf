"""Holders a second of one lock and their cost, with 1, 10 and 200 contenders; a crowd; a killed waiter.

Each *contender* has its own client, and takes and releases the lock in a loop. All run in one event loop,
against the leader of three nodes. The peer is etcd, behind its JSON gateway, which is slower than gRPC. An
etcd contender keeps one lease for the round. --against adds that release, with its own nodes and clients; its
figures begin with its version.

An etcd waiter watches from a revision that has passed, and the server catches such watches up every 100 ms
(`syncWatchersLoop`). So a contender that has to wait gets about ten turns a second at most.

The median handover takes about as long on both sides, so the ratio for 10 contenders measures that timer.
Among 200, the timer is no limit.

Reusing a lease favors etcd, because neumann's holder writes its own. On both sides, each contender takes one
turn that does not count, and then at least three.

Figures, each with the prefix of_N for N contenders:
    holders_per_s             how often the lock is taken in a second
    median_handover_ms        the time from one holder to the next; for one contender, an uncontended lock
    server_cpu_ms_per_holder  the CPU time of all three nodes for each turn
    entries_per_holder        the Raft log entries for each turn
    requests_per_holder       the requests of neumann's clients for each turn

Only for neumann, with the default `ttl`:
    crowd_served              how many of 2,000 waiters, in 20 clients, have had the lock 20 s after a release
    crowd_s                   the time until all have had it, or those 20 s
    behind_killed_waiter_s    from a release to the next holder, if the first waiter's process was killed

The main ratio is neumann's `of_10_holders_per_s` over etcd's.
"""

import asyncio
import base64
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp

from bench.harness import baseline, lock_loads
from bench.harness.compare import both_sides
from bench.harness.etcd import Etcd
from bench.harness.load import LoadFailed
from bench.harness.lock_loads import NAME, TTL_S, Contender
from bench.harness.measured import Measured, print_round, rate_ratio
from bench.harness.neumann import Neumann, Released
from bench.harness.side import Side
from bench.harness.stage import OURS, THEIRS, Stage
from tests.support.releases import ROOT

_CONTENDERS = (1, 10, 200)
_MORE_RATIOS = (
    ("of_200_ratio", "  with 200 contenders"),
    ("earlier_of_200_ratio", "  with 200 contenders, of the earlier release"),
    ("uncontended_ratio", "as fast as the earlier release, an uncontended lock"),
)


def measure(stage: Stage) -> Measured:
    """Measure the clusters in turn, with each number of contenders.

    `stage` has the options of the run. Figures are grouped by side: OURS is neumann, THEIRS etcd.
    """
    with both_sides(stage, "lock") as sides, ExitStack() as running:
        # Each release of neumann has a prefix for its figures, a cluster, and the directory of its package.
        releases: list[tuple[str, Neumann, Path]] = []
        if isinstance(ours := sides.get(OURS), Neumann):
            releases.append(("", ours, ROOT))
            if stage.against:
                earlier = running.enter_context(Released(stage, stage.root / "lock" / stage.against))
                package = baseline.install(stage.root, stage.against).directory
                releases.append((f"{stage.against}_", earlier, package))

        rounds: list[dict[str, dict[str, float]]] = [
            {name: {} for name in sides} for _ in range(stage.rounds)
        ]
        for number, figures in enumerate(rounds, 1):
            for count in _CONTENDERS:
                for prefix, side, package in releases:
                    measured = _run_load(side, package, "contend", count, stage.seconds, *side.pids)
                    figures[OURS] |= _prefixed(f"{prefix}of_{count}_", measured)
                if THEIRS in sides:
                    measured = asyncio.run(contend(sides[THEIRS], count, stage.seconds))
                    figures[THEIRS] |= _prefixed(f"of_{count}_", measured)
            _add_ratios(figures, stage.against)
            print_round("lock", number, stage.rounds, figures)

        # The crowds come last, because the earlier release stays busy with the rows of their waiters.
        for load in ("killed", "crowd"):
            for prefix, side, package in releases:
                for figures in rounds:
                    figures[OURS] |= _prefixed(prefix, _run_load(side, package, load))

    meaning = "against etcd, holders a second with 10 contenders"
    ratio = rate_ratio("of_10_holders_per_s")
    return Measured("lock", meaning, tuple(rounds), ratio, Etcd.name, _MORE_RATIOS)


def _run_load(side: Neumann, package: Path, load: str, *arguments: object) -> dict[str, float]:
    return baseline.run_module(package, lock_loads.__name__, load, side.address(side.leader()), *arguments)


def _prefixed(prefix: str, figures: dict[str, float]) -> dict[str, float]:
    return {prefix + name: value for name, value in figures.items()}


def _add_ratios(figures: dict[str, dict[str, float]], against: str | None) -> None:
    """Add those of `_MORE_RATIOS` to our figures of one round for which both sides were measured."""
    if OURS not in figures:
        return

    ours = figures[OURS]
    if THEIRS in figures:
        etcd_rate = figures[THEIRS]["of_200_holders_per_s"]
        ours["of_200_ratio"] = ours["of_200_holders_per_s"] / etcd_rate
        if against:
            ours["earlier_of_200_ratio"] = ours[f"{against}_of_200_holders_per_s"] / etcd_rate
    if against:
        ours["uncontended_ratio"] = (
            ours[f"{against}_of_1_median_handover_ms"] / ours["of_1_median_handover_ms"]
        )


async def contend(side: Side, count: int, seconds: float) -> dict[str, float]:
    """Let `count` contenders in this process compete for the lock of one side, and return the figures."""
    assert isinstance(side, Neumann | Etcd)
    if isinstance(side, Neumann):
        connect = partial(lock_loads.neumann_contender, side.address(side.leader()))
    else:
        connect = partial(_etcd_contender, _leader_url(side))
    return await lock_loads.contend(connect, count, seconds, side.cpu_seconds)


def _leader_url(side: Etcd) -> str:
    return f"http://127.0.0.1:{side.client_ports[side.leader_number()]}"


@asynccontextmanager
async def _etcd_contender(url: str) -> AsyncIterator[Contender]:
    """Yield a contender that uses etcd's lock API over HTTP, with a lease of its own."""

    async def post(path: str, **body: object) -> Any:
        async with session.post(f"/v3/{path}", json=body) as response:
            if response.status != 200:
                raise LoadFailed(f"POST {path}: {response.status} {await response.text():.200}")
            return await response.json()

    @asynccontextmanager
    async def lock() -> AsyncIterator[None]:
        held = await post("lock/lock", name=base64.b64encode(NAME.encode()).decode(), lease=lease)
        yield
        await post("lock/unlock", key=held["key"])

    async def index() -> int:
        return int((await post("maintenance/status"))["raftIndex"])

    async with aiohttp.ClientSession(url) as session:
        lease = (await post("lease/grant", TTL=TTL_S))["ID"]
        yield Contender(lock, index)
