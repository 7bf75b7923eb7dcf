"""Latencies of puts, gets, watches and locks, with round trips of 2 and 60 ms between the nodes.

neumann and etcd each run three nodes, which reach each other through TCP relays that delay their bytes
(`Links`). The relays do not model TCP's slow start or packet loss. Clients have no delay, and use HTTP,
except for neumann's lock. Before each request, they pause for a random time.

Figures, for each round trip of MS milliseconds and each operation in `_OPERATIONS`:
    at_MS_OPERATION_ms     the median latency
    at_MS_OPERATION_ratio  etcd's latency over neumann's, so above 1 neumann is faster
"""

import asyncio
import base64
import random
import statistics
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import aiohttp

from bench import lock
from bench.harness.compare import both_sides
from bench.harness.etcd import Etcd
from bench.harness.load import LoadFailed
from bench.harness.measured import Measured, print_round
from bench.harness.neumann import Neumann
from bench.harness.side import Side
from bench.harness.stage import OURS, THEIRS, Stage
from tests.support.distant import Links

_ROUND_TRIPS_MS = (2, 60)
_CLIENTS = 8
_CONTENDERS = 4
_KEY, _VALUE = "distant", "v" * 100
_SHARE_OF_ROUND = 0.4
"""Each figure takes this part of a round's time, because a round has ten of them."""
_PAUSE_S = 0.12
"""Before each request, a client waits for a random time up to this, so that the clients are independent."""
_OPERATIONS = {
    "put": "one client's put",
    "concurrent_put": f"a put with {_CLIENTS} clients",
    "get": "a linearizable get",
    "watch": "from a put to its event on a follower",
    "handover": f"a lock's handover among {_CONTENDERS}",
}


class Request(NamedTuple):
    """An HTTP request. The body is sent as JSON."""

    method: str
    url: str
    body: object = None


class Api(NamedTuple):
    """The requests for one store: a put and a get on the leader, and a watch on a follower.

    A line of the watch's response is an event if it contains the bytes `event`.
    """

    put: Request
    get: Request
    watch: Request
    event: bytes


def measure(stage: Stage) -> Measured:
    """Start both clusters behind the relays, and measure each round.

    `stage` has the options of the run. Figures are grouped by side: OURS is neumann, THEIRS the peer.
    """
    rounds: list[dict[str, dict[str, float]]] = []
    with distant_sides(stage, "distant") as (sides, links):
        for number in range(1, stage.rounds + 1):
            rounds.append(_measure_round(sides, links, stage))
            print_round("distant", number, stage.rounds, rounds[-1])

    meanings = {
        f"at_{ms}_{name}_ratio": f"against etcd at {ms} ms, {meaning}"
        for ms in _ROUND_TRIPS_MS
        for name, meaning in _OPERATIONS.items()
    }
    return Measured.of_ratios("distant", meanings, rounds, Etcd.name)


@contextmanager
def distant_sides(stage: Stage, name: str) -> Iterator[tuple[dict[str, Side], Links]]:
    """Start the clusters as `both_sides` does, and yield them with the relays between their nodes."""
    links = Links()

    class DistantNeumann(Neumann):
        def __init__(self, stage: Stage, root: Path) -> None:
            super().__init__(stage, root)
            links.connect(self._cluster, {})

    class DistantEtcd(Etcd):
        def _advertised(self, port: int) -> str:
            return links.add(port)

    with links, both_sides(stage, name, DistantEtcd, DistantNeumann) as sides:
        yield sides, links


def _measure_round(sides: dict[str, Side], links: Links, stage: Stage) -> dict[str, dict[str, float]]:
    """Time every operation on each cluster, first with the short round trip and then with the long one."""
    figures: dict[str, dict[str, float]] = {side_name: {} for side_name in sides}
    for ms in _ROUND_TRIPS_MS:
        links.set(ms / 1000)
        times = {side_name: asyncio.run(_latencies_s(side, stage)) for side_name, side in sides.items()}

        for name in _OPERATIONS:
            for side_name in sides:
                figures[side_name][f"at_{ms}_{name}_ms"] = 1000 * times[side_name][name]
            if sides.keys() == {OURS, THEIRS}:
                figures[OURS][f"at_{ms}_{name}_ratio"] = times[THEIRS][name] / times[OURS][name]
    return figures


async def _latencies_s(side: Side, stage: Stage) -> dict[str, float]:
    """Return the median seconds of each operation on one cluster."""
    assert isinstance(side, Neumann | Etcd)
    api = _our_api(side) if isinstance(side, Neumann) else _etcds_api(side)
    seconds = stage.seconds * _SHARE_OF_ROUND

    async def send(request: Request) -> aiohttp.ClientResponse:
        """Send the request, and return the response before its body is read."""
        response = await session.request(request.method, request.url, json=request.body)
        if response.status != 200:
            raise LoadFailed(
                f"{request.method} {request.url}: {response.status} {await response.text():.200}"
            )
        return response

    async def call(request: Request) -> None:
        await (await send(request)).read()

    async def put_and_watch() -> None:
        await call(api.put)
        async for line in events.content:
            if api.event in line:
                return
        raise LoadFailed(f"{side.name} has ended the watch")

    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(sock_read=30)) as session:
        times = {
            "put": await _median_s(lambda: call(api.put), seconds),
            "concurrent_put": await _median_s(lambda: call(api.put), seconds, _CLIENTS),
            "get": await _median_s(lambda: call(api.get), seconds),
        }
        async with await send(api.watch) as events:
            times["watch"] = await _median_s(put_and_watch, seconds)

    lock_figures = await lock.contend(side, _CONTENDERS, seconds)
    return times | {"handover": lock_figures["median_handover_ms"] / 1000}


async def _median_s(operation: Callable[[], Awaitable[None]], seconds: float, clients: int = 1) -> float:
    """Let each client repeat the operation for that many seconds, and return its median duration."""
    times: list[float] = []
    end_s = time.perf_counter() + seconds

    async def client() -> None:
        while not times or time.perf_counter() < end_s:
            await asyncio.sleep(random.uniform(0, _PAUSE_S))
            began_s = time.perf_counter()
            await operation()
            times.append(time.perf_counter() - began_s)

    await asyncio.gather(*(client() for _ in range(clients)))
    return statistics.median(times)


def _our_api(side: Neumann) -> Api:
    leader = side.leader()
    follower = next(node_id for node_id in side.node_ids if node_id != leader)
    row_url = f"http://{side.http_address(leader)}/kv/bench/{_KEY}"
    watch = Request("GET", f"http://{side.http_address(follower)}/kv/bench?watch=true")
    return Api(
        put=Request("PUT", row_url, _VALUE), get=Request("GET", row_url), watch=watch, event=_KEY.encode()
    )


def _etcds_api(side: Etcd) -> Api:
    """Return the requests for etcd's JSON gateway, which takes keys and values in Base64."""
    leader_number = side.leader_number()
    leader = f"http://127.0.0.1:{side.client_ports[leader_number]}/v3"
    follower = f"http://127.0.0.1:{side.client_ports[leader_number - 1]}/v3"
    key, value = (base64.b64encode(text.encode()).decode() for text in (_KEY, _VALUE))
    return Api(
        put=Request("POST", f"{leader}/kv/put", {"key": key, "value": value}),
        get=Request("POST", f"{leader}/kv/range", {"key": key}),
        watch=Request("POST", f"{follower}/watch", {"create_request": {"key": key}}),
        event=b'"events"',
    )
