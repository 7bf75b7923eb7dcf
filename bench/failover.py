"""Time until a write is accepted again after the leader is killed, with equal election timeouts.

neumann and etcd each run three nodes. In a round, each leader gets SIGKILL ten times, and is restarted after
each. neumann is written to through the public Python client, as users do, and etcd through its JSON gateway.
A write that etcd forwards to the dead leader would block for seconds, so a new attempt starts there every
20 ms.

Those attempts favor etcd, because neumann's client has to find the new leader itself. Both election timeouts
are neumann's default of 500 ms. With its own default of 1,000 ms, etcd would take longer.

Figures:
    p50_ms, p99_ms, max_ms  the downtime, from the kill until a write that began after it is acknowledged
    rate                    kills for each second of downtime

The ratio is etcd's median downtime over neumann's, so above 1 neumann recovers faster.
"""

import asyncio
import http.client
import json
import random
import statistics
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack

import neumann
from bench.harness.compare import Result
from bench.harness.etcd import Etcd
from bench.harness.load import Figures, Missing
from bench.harness.neumann import Neumann
from bench.harness.stage import OURS, THEIRS, Stage
from neumann.config import RaftConfig
from neumann.errors import NeumannError

KILLS_A_ROUND = 10
_SETTLE_S = (1.0, 2.0)
"""The range of the pause before a kill. It is random, so a kill may come anywhere between heartbeats."""
_GIVE_UP_S = 30.0
_ATTEMPT_INTERVAL_S = 0.02
_ATTEMPT_TIMEOUT_S = 1.0
_ETCD_SETTINGS = {
    "election-timeout": str(RaftConfig().election_timeout_ms),
    "heartbeat-interval": str(RaftConfig().heartbeat_ms),
}
"""neumann's defaults. With etcd's timeout of 1,000 ms, the ratio would only compare two settings."""
_TABLE = "failover"


def measure(stage: Stage) -> Result:
    """Start both clusters, and let them take turns at losing their leaders.

    `stage` has the options of the run. Figures are grouped by side: OURS is neumann, THEIRS the peer.
    """
    root = stage.root / "failover"
    with ExitStack() as running:
        # Each side is a function that kills its leader once, and returns the seconds of downtime.
        sides: dict[str, Callable[[], float]] = {}
        if OURS in stage.sides:
            ours = running.enter_context(Neumann(stage, root / OURS))
            sides[OURS] = lambda: asyncio.run(_neumann_downtime_s(ours))
        if THEIRS in stage.sides:
            try:
                theirs = running.enter_context(Etcd(stage, root / THEIRS, _ETCD_SETTINGS))
                sides[THEIRS] = lambda: _etcd_downtime_s(theirs)
            except Missing as error:
                if not sides:
                    raise
                print(f"failover: ours alone: {error}", file=sys.stderr)

        times_ms: dict[str, list[float]] = {side_name: [] for side_name in sides}
        rounds: list[dict[str, Figures]] = []
        for _ in range(stage.rounds):
            rounds.append({})
            for side_name, kill_leader in sides.items():
                downtimes_ms = [kill_leader() * 1000 for _ in range(KILLS_A_ROUND)]
                times_ms[side_name] += downtimes_ms
                rounds[-1][side_name] = _figures(downtimes_ms)

    for side_name, downtimes_ms in times_ms.items():
        print(f"failover: {_summary_line(side_name, downtimes_ms)}", file=sys.stderr, flush=True)
    return Result("failover", "p50_ms", Etcd.name, tuple(rounds))


def _figures(times_ms: list[float]) -> Figures:
    """Summarize the downtimes of one round."""
    percentiles = statistics.quantiles(times_ms, n=100, method="inclusive")
    return Figures(
        rate=1000 / statistics.mean(times_ms),
        p50_ms=statistics.median(times_ms),
        p99_ms=percentiles[-1],
        max_ms=max(times_ms),
    )


def _summary_line(side_name: str, times_ms: list[float]) -> str:
    p90 = statistics.quantiles(times_ms, n=10, method="inclusive")[-1]
    return (
        f"{side_name}: {len(times_ms)} kills of the leader, a write was accepted again after "
        f"{statistics.median(times_ms):.0f} ms in the median, p90 {p90:.0f}, max {max(times_ms):.0f} ms"
    )


async def _neumann_downtime_s(side: Neumann) -> float:
    """Kill neumann's leader, and return the seconds until a write is acknowledged. Then restart the node."""
    async with neumann.connect(side.contact) as db:
        await db.put(_TABLE, "row", 0)
        leader = side.leader()
        await asyncio.sleep(random.uniform(*_SETTLE_S))
        await db.put(_TABLE, "row", 1)

        began_s = time.monotonic()
        side.kill(leader)
        while True:
            try:
                await db.put(_TABLE, "row", 2)
                break
            except NeumannError:
                if time.monotonic() - began_s > _GIVE_UP_S:
                    raise
        took_s = time.monotonic() - began_s

    side.start(leader)
    return took_s


def _etcd_downtime_s(side: Etcd) -> float:
    """Kill etcd's leader, and return the seconds until a write is accepted. Then restart the member."""
    leader = side.leader_number()
    survivors = [port for number, port in enumerate(side.client_ports) if number != leader]
    time.sleep(random.uniform(*_SETTLE_S))

    accepted_s: list[float] = []
    began_s = time.monotonic()
    side.kill(leader)

    def attempt(port: int) -> None:
        if _try_etcd_put(port):
            accepted_s.append(time.monotonic() - began_s)

    threads: list[threading.Thread] = []
    while not accepted_s and time.monotonic() - began_s < _GIVE_UP_S:
        port = survivors[len(threads) % len(survivors)]
        threads.append(threading.Thread(target=attempt, args=(port,)))
        threads[-1].start()
        time.sleep(_ATTEMPT_INTERVAL_S)
    for thread in threads:
        thread.join()

    if not accepted_s:
        raise TimeoutError("etcd took no write after its leader was killed")
    side.start(leader)
    return min(accepted_s)


def _try_etcd_put(port: int) -> bool:
    """Send one put to the member on that port, and return whether it was accepted."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=_ATTEMPT_TIMEOUT_S)
    try:
        # The key and the value are "row" and "2" in Base64.
        connection.request("POST", "/v3/kv/put", json.dumps({"key": "cm93", "value": "Mg=="}))
        response = connection.getresponse()
        response.read()
    except OSError, http.client.HTTPException:
        return False
    finally:
        connection.close()
    return response.status == 200
