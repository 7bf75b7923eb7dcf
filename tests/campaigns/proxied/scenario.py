"""In each round, clients start, the leader fails and returns, and the clients' results are checked."""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from urllib.parse import quote

from tests.campaigns.proxied import guide
from tests.support.cluster import BIN, Cluster, Command
from tests.support.process import Process

KILL, STOP, SUSPEND = "kill", "stop", "suspend"
THIS_RELEASE = (BIN / "neumann",)
_CLIENTS = Path(__file__).with_name("clients.mjs")
_OLD_ROWS = 1200
"""A list has several pages."""
_SECTIONS = {"store": {"cache_bytes_max": 0}}
"""As with a large table, a list reads from the disk, while writes are applied."""
_SUSPENDED_S = 2.0
_LIMIT_S = 180.0


class Round(NamedTuple):
    """What was checked after one fault, and what was wrong."""

    fault: str
    increments: int
    copies: int
    problems: list[str]


def run(root: Path, faults: Iterable[str], seed: int, launcher: Command = THIS_RELEASE) -> Iterator[Round]:
    """Yield one round for each fault, all on one cluster."""
    random = Random(seed)
    with Cluster(root, sections=_SECTIONS, is_closed=False) as cluster, guide.proxy(cluster) as address:
        cluster.start("--bootstrap", launcher=launcher)
        cluster.wait_voters(3)
        puts = [{"put": {"table": "items", "key": f"m{n}", "value": n}} for n in range(_OLD_ROWS)]
        _request(cluster, "POST", "/kv", {"ops": puts})
        _request(cluster, "POST", "/admin/snapshot")
        (root / "guide.mjs").write_text(guide.library(address))
        for number, fault in enumerate(faults, 1):
            yield _round(cluster, number, fault, random.uniform(0, 0.5), launcher)


def _round(cluster: Cluster, number: int, fault: str, delay_s: float, launcher: Command) -> Round:
    root, before = cluster.root, _rows(cluster, "counters")
    command = ["node", _CLIENTS, root / "guide.mjs", str(number), root / "result.json"]
    clients = Process("the clients", command, root / f"clients-{number}.log")
    try:
        clients.wait_until(lambda: "all clients are working" in clients.log.read_text(), _LIMIT_S, "working")
        time.sleep(delay_s)
        _fail_leader(cluster, fault)
        cluster.start(launcher=launcher)
        assert clients.stop(_LIMIT_S) == 0, f"the clients failed or did not finish:\n{clients.log_tail(30)}"
    finally:
        clients.kill()
    result = json.loads((root / "result.json").read_text())
    counters, items = _rows(cluster, "counters"), _rows(cluster, "items")
    problems = []
    for key, acknowledged in result["acknowledged"].items():
        if (stored := counters.get(key, 0) - before.get(key, 0)) != acknowledged:
            problems.append(f"counter {key}: {acknowledged} increments were acknowledged, {stored} stored")
    for copy in result["copies"]:
        if different := sorted({key for key, _ in copy.items() ^ items.items()}):
            problems.append(f"a copy differs from the table in {len(different)} rows, such as {different[0]}")
    return Round(fault, sum(result["acknowledged"].values()), len(result["copies"]), problems)


def _fail_leader(cluster: Cluster, fault: str) -> None:
    leader = cluster.leader()
    if fault == KILL:
        leader.kill()
    elif fault == STOP:
        leader.stop()
    else:
        leader.process.send(signal.SIGSTOP)
        time.sleep(_SUSPENDED_S)
        leader.process.send(signal.SIGCONT)
    for member in cluster.members:
        assert member.process is None or member.is_running(), f"{member.id}: {member.process.log_tail()}"


def _rows(cluster: Cluster, table: str) -> dict[str, Any]:
    """Read a table without the proxy and the program under test."""
    rows, cursor = {}, ""
    while cursor is not None:
        page = _request(cluster, "GET", f"/kv/{table}?limit=10000&cursor={quote(cursor)}")
        rows |= {row["key"]: row["value"] for row in page["rows"]}
        cursor = page["cursor"]
    return rows


def _request(cluster: Cluster, method: str, path: str, body: object = None) -> Any:
    """Repeat an idempotent request, because a busy machine may cause further elections."""
    deadline = time.monotonic() + _LIMIT_S
    while (response := cluster.leader().request(method, path, body)).status != 200:
        assert response.status in (503, 504) and time.monotonic() < deadline, response
        time.sleep(0.1)
    return response.body
