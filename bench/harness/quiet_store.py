"""CPU time of a protected store after three weeks with one write a minute, beside that of a new one.

Each is one server with default settings. Its repository is a directory, and has just received a backup.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.harness.measured import progress
from bench.harness.stage import Stage
from tests.support.aged_log import TABLE, add_segments
from tests.support.cluster import Cluster, Member
from tests.support.polling import wait_until
from tests.support.process import cpu_seconds, process_tree

SEGMENTS, QUICK_SEGMENTS = 30_000, 1000
COSTS = {
    "write": "a write with its upload",
    "scrape": "a scrape of /metrics",
    "idle_minute": "an idle minute with four scrapes and its share of the hourly scrub",
    "quiet_minute": "such a minute with one write and its sealed segment",
}
_CALLS, _CALL_PAUSE_S = 100, 0.03
_SCRAPES_A_MINUTE = 4
_SETTLE_S = 20.0
"""Longer than the interval of the leader's probes, so that the work of the previous phase has ended."""
_TIMEOUT_S = 600


def measure(stage: Stage, segments: int) -> dict[str, float]:
    """Each of COSTS in both stores, and as their ratio. Both run at the same time."""
    progress(f"idle: a protected store with {segments:,} segments")
    root, time_scale = stage.root / "quiet", 0.05 if stage.quick else 1.0
    with _server(root / "aged", segments) as aged, _server(root / "new", 1) as new:
        figures = _costs({"new": new, "aged": aged}, time_scale)
    shutil.rmtree(root)
    return figures | {cost: figures[f"aged_{cost}_ms"] / figures[f"new_{cost}_ms"] for cost in COSTS}


def _costs(members: dict[str, Member], time_scale: float) -> dict[str, float]:
    figures: dict[str, float] = {}

    @contextmanager
    def counting(cost: str, units: float) -> Iterator[None]:
        before_s = {age: _cpu_s(member) for age, member in members.items()}
        yield
        for age, member in members.items():
            figures[f"{age}_{cost}_ms"] = (_cpu_s(member) - before_s[age]) * 1000 / units

    def repeat(call: Callable[[Member], None], count: int = 1, pause_s: float = 0.0) -> None:
        for _ in range(count):
            for member in members.values():
                call(member)
            time.sleep(pause_s)

    scrape_pause_s = 60 * time_scale / _SCRAPES_A_MINUTE
    _wait_for_helpers(list(members.values()), _SETTLE_S * time_scale)
    with counting("scrub", 1):  # This also postpones the next pass by an hour.
        repeat(_scrub)
    with counting("idle_minute", time_scale):
        repeat(_scrape, _SCRAPES_A_MINUTE, scrape_pause_s)
    with counting("quiet_minute", time_scale):
        repeat(_write)
        repeat(_scrape, _SCRAPES_A_MINUTE, scrape_pause_s)
    for cost, call in (("scrape", _scrape), ("write", _write)):
        with counting(cost, _CALLS):
            repeat(call, _CALLS, _CALL_PAUSE_S)
    for age in members:
        for cost in ("idle_minute", "quiet_minute"):
            figures[f"{age}_{cost}_ms"] += figures[f"{age}_scrub_ms"] / 60
    return figures


@contextmanager
def _server(root: Path, segments: int) -> Iterator[Member]:
    repository = root / "repository"
    repository.mkdir(parents=True)
    with Cluster(root, ("n1",), {"backup": {"protect": str(repository)}}) as cluster:
        [member] = cluster.members
        cluster.start("--bootstrap")
        _back_up(member)
        member.stop()
        add_segments(member.data, repository, segments)
        cluster.start()
        _back_up(member)
        yield member


def _back_up(member: Member) -> None:
    def has_applied_log() -> bool:
        return member.request("GET", f"/kv/{TABLE}?limit=1").status == 200

    wait_until(has_applied_log, "the log is applied", _TIMEOUT_S)
    member.must_admin("backup", timeout_s=_TIMEOUT_S)
    member.must_admin("status", "--wait", str(_TIMEOUT_S), timeout_s=2 * _TIMEOUT_S)


def _wait_for_helpers(members: list[Member], quiet_s: float) -> None:
    """A backup is followed by a check, `expire` and a listing. They run once a day, and are not measured."""

    def helpers_cpu_s() -> dict[int, float]:
        servers = [member.process.pid for member in members if member.process]
        return {pid: cpu_seconds(pid) for server in servers for pid in process_tree(server)[1:]}

    def are_idle() -> bool:
        before = helpers_cpu_s()
        time.sleep(quiet_s)
        return helpers_cpu_s() == before

    wait_until(are_idle, "the helpers are idle", _TIMEOUT_S)


def _cpu_s(member: Member) -> float:
    assert member.process is not None
    return member.process.cpu_seconds()


def _write(member: Member) -> None:
    member.must_request("PUT", f"/kv/{TABLE}/row", 1)


def _scrape(member: Member) -> None:
    member.must_request("GET", "/metrics")


def _scrub(member: Member) -> None:
    member.request("POST", "/admin/verify")
    while member.must_request("GET", "/admin/verify")["running"]:
        time.sleep(0.5)
