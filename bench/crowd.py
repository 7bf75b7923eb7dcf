"""p99 of one client beside 5,000 idle connections, 200 unfinished headers and two huge bodies."""

from __future__ import annotations

import asyncio
import contextlib
import multiprocessing
import resource
import statistics
import time
from collections.abc import Iterator
from multiprocessing.synchronize import Event

import neumann
from bench.harness.measured import Measured, Round, tell
from bench.harness.stage import OURS, Stage
from bench.memory import mib
from tests.support.cluster import BIN, Cluster, Member

_IDLE, _HEADERS, _BODY_BYTES = 5000, 200, 10**9
_OPEN_FILES = 1024
"""The usual limit, with which the server has to do."""
_START_TIMEOUT_S = 60.0


def measure(stage: Stage) -> Measured:
    """Each round has one time alone and one in the crowd."""
    rounds: list[Round] = []
    with Cluster(stage.root / "crowd", ("n1",)) as cluster:
        member = cluster["n1"]
        member.start("--bootstrap", launcher=("prlimit", f"--nofile={_OPEN_FILES}", BIN / "neumann"))
        cluster.wait_serving()
        asyncio.run(_use(cluster.contact, member, stage.warmup_s))
        for number in range(stage.rounds):
            rounds.append({OURS: _round(cluster.contact, member, stage.seconds)})
            tell("crowd", number + 1, stage.rounds, rounds[-1])
    meaning = "p99 in a crowd of idle, slow and huge requests over p99 alone"
    return Measured(
        "crowd", meaning, tuple(rounds), lambda one: one[OURS]["crowd_p99_ms"] / one[OURS]["p99_ms"]
    )


def _round(contact: str, member: Member, seconds: float) -> dict[str, float]:
    assert member.process is not None
    pid = member.process.pid
    alone, before = asyncio.run(_use(contact, member, seconds)), mib(pid, "VmRSS")
    with _crowd(member):
        among = asyncio.run(_use(contact, member, seconds))
        after = mib(pid, "VmRSS")
    return {
        "p99_ms": statistics.quantiles(alone, n=100)[-1],
        "crowd_p99_ms": statistics.quantiles(among, n=100)[-1],
        "more_mib": after - before,
    }


async def _use(contact: str, member: Member, seconds: float) -> list[float]:
    """One client that waits for each answer; the times in ms. It writes and reads by turns, and every tenth
    request is on a new HTTP connection."""
    times: list[float] = []
    end = time.perf_counter() + seconds
    async with neumann.connect(contact) as store:
        while (begin := time.perf_counter()) < end:
            number = len(times)
            if number % 10 == 0:
                answer = await asyncio.to_thread(member.request, "GET", "/health")
                assert answer.status == 200, answer
            elif number % 2:
                await store.put("t", f"{number % 100}", number)
            else:
                await store.get("t", f"{number % 100}")
            times.append((time.perf_counter() - begin) * 1000)
    return times


@contextlib.contextmanager
def _crowd(member: Member) -> Iterator[None]:
    """The other clients, in a process of their own."""
    context = multiprocessing.get_context("spawn")
    is_there = context.Event()
    addresses = [member.address, member.admin_url.removeprefix("http://")]
    process = context.Process(target=_gather, args=(addresses, is_there), daemon=True)
    process.start()
    try:
        if not is_there.wait(_START_TIMEOUT_S):
            raise TimeoutError("the crowd did not gather")
        yield
    finally:
        process.kill()
        process.join()


def _gather(addresses: list[str], is_there: Event) -> None:
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    asyncio.run(_stay(addresses, is_there))


async def _stay(addresses: list[str], is_there: Event) -> None:
    rpc, http = [address.rpartition(":") for address in addresses]
    idle = [await _open(*(rpc if number % 2 else http)) for number in range(_IDLE)]
    slow = [await _open(*http, b"GET /health HTTP/1.1\r\nHost: n\r\nX-Slow: ") for _ in range(_HEADERS)]
    huge = [
        asyncio.create_task(
            _send(http, b"PUT /kv/t/k HTTP/1.1\r\nHost: n\r\nContent-Length: %d\r\n\r\n" % _BODY_BYTES)
        ),
        asyncio.create_task(_send(rpc, b"\x94\x00\x01\xa5write\x91\xc6" + _BODY_BYTES.to_bytes(4))),
    ]
    is_there.set()
    await asyncio.gather(*huge, asyncio.Event().wait())
    del idle, slow


async def _open(host: str, _: str, port: str, sent: bytes = b"") -> asyncio.StreamWriter | None:
    """A connection that stays open until the server closes it. None if the server did that at once."""
    with contextlib.suppress(ConnectionError):
        _reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(sent)
        return writer
    return None


async def _send(address: tuple[str, str, str], head: bytes) -> None:
    """Send a body as fast as the server takes it, until that ends the connection."""
    writer, chunk = await _open(*address, head), bytes(1 << 20)
    with contextlib.suppress(ConnectionError):
        for _ in range(_BODY_BYTES // len(chunk) if writer is not None else 0):
            assert writer is not None
            writer.write(chunk)
            await writer.drain()
