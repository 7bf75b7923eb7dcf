"""Runs a real client against simulated name servers and nodes, on a virtual clock.

test_lookup_rules.py describes each situation as a list of steps. A step is a coroutine function that takes
the `Site`, and either changes it (`dns`, `listen`) or connects and asserts the outcome (`connects`,
`raises`).
"""

import asyncio
import socket
from contextlib import suppress
from itertools import cycle
from types import SimpleNamespace

import msgpack

from neumann.client.rpc import host_name
from neumann.client.rpc.transport import RpcTransport
from neumann.env import lookup
from neumann.env.clock import RealClock
from neumann.errors import NeumannError, WrongHistory
from neumann.format import rpc
from neumann.format.times import NS_PER_S
from tests.sim.loop import SimLoop

# Two IP addresses.
A = "127.0.0.2"
B = "127.0.0.3"

# What can listen at an address. The values serve as cluster ids.
OURS = b"our cluster"
OTHER = b"another cluster"
FROZEN = b"never responds"

# The errors of a lookup: the name does not exist, or the name servers fail.
UNKNOWN = socket.EAI_NONAME
FAILS = socket.EAI_AGAIN


class Site(SimLoop):
    """An event loop with one client. At first, each name resolves at once to A, where our cluster runs.

    Attributes:
        records: By name, the result of a lookup that starts now (addresses or an error), and its duration.
        delays_s: Yields the time that is added to each lookup, whatever its name.
        clusters: What listens at each IP address.
        running: The number of unfinished lookups.
    """

    def __init__(self, monkeypatch, names, timeout_s):
        super().__init__()
        self.records = dict.fromkeys(names, (A, 0))
        self.delays_s = cycle([0])
        self.clusters = {A: OURS}
        self.running = 0
        self.process_id = 1
        self.client = RpcTransport([f"{name}:7878" for name in names], timeout_s)

        monkeypatch.setattr(RealClock, "elapsed_ns", lambda: round(self.time() * NS_PER_S))
        monkeypatch.setattr(lookup, "threading", SimpleNamespace(Thread=self._lookup_thread))
        monkeypatch.setattr(lookup, "_getaddrinfo", _entries_of)
        for module in (lookup, host_name):
            monkeypatch.setattr(module, "process_id", lambda: self.process_id)

    def _lookup_thread(self, target, args, **_):
        """Stand in for the `threading.Thread` of a lookup, and finish it on the virtual clock."""
        [name] = args
        result, takes_s = self.records[name]
        process_id = self.process_id

        def start():
            self.running += 1
            self.call_later(takes_s + next(self.delays_s), finish)

        def finish():
            self.running -= 1
            if process_id == self.process_id:  # A fork does not copy threads.
                target(result)  # It passes the result to `_entries_of`, in place of the name.

        return SimpleNamespace(start=start)

    async def create_connection(self, protocol_factory, ip, port, **_):
        """Connect the client to what listens at `ip`, in place of asyncio's method."""
        if ip not in self.clusters:
            raise ConnectionRefusedError
        link = protocol_factory()
        link.connection_made(_Leader(link, self.clusters[ip]))

    async def connect(self):
        """Open a new connection, and close it. Return its IP address, or the error."""
        await asyncio.sleep(1e-6)  # Real calls never begin in the same nanosecond.
        try:
            await self.client.open()
            return self.client.link_to_follow(self).ip
        except NeumannError as error:
            return error
        finally:
            await self.client.close()


def _entries_of(result):
    """Stand in for `getaddrinfo`: raise the error, or return entries for the space-separated addresses."""
    if result in (UNKNOWN, FAILS):
        raise socket.gaierror(result, "simulated failure")
    return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (ip, 0)) for ip in result.split()]


class _Leader:
    """A fake transport to the only node of a cluster, which responds to the client's `hello`."""

    def __init__(self, link, cluster_id):
        self._link = link
        self._cluster_id = cluster_id

    def write(self, request):
        if self._cluster_id == FROZEN:
            return

        # A client that already knows its cluster's id sends it, and another cluster refuses that client.
        _, call_id, _, (_, _, pinned_id, _) = msgpack.unpackb(request)
        is_welcome = pinned_id in (None, self._cluster_id)
        error = None if is_welcome else rpc.error_to_wire(WrongHistory("another cluster"))
        hello = {
            "cluster_id": self._cluster_id,
            "timeline": "1",
            "members": {},
            "limits": {"query_timeout_s": 30.0},
            "leader": "n",
            "node_id": "n",
        }
        self._link.data_received(rpc.pack((rpc.RESPONSE, call_id, error, hello)))

    def abort(self):
        self._link.connection_lost(None)


# --- the steps of a situation --------------------------------------------------------------------


def dns(result, *, takes_s=0, only="", after_s=0):
    """Set what lookups return, for all names or `only` some. With `after_s`, do so during later steps."""

    async def step(site):
        records = dict.fromkeys(only.split() or site.records, (result, takes_s))
        if after_s:
            site.call_later(after_s, site.records.update, records)
        else:
            site.records.update(records)

    return step


def rotate(*delays_s):
    """Let name servers with these delays take turns, as with `options rotate` in resolv.conf."""

    async def step(site):
        site.delays_s = cycle(delays_s)

    return step


def listen(clusters):
    """Set what listens at each IP address. All others refuse connections."""

    async def step(site):
        site.clusters = clusters

    return step


def sleep(seconds):
    return lambda _: asyncio.sleep(seconds)


async def fork(site):
    """Continue in a forked child."""
    site.process_id += 1


def connects(ip, *, within_s=float("inf")):
    """Assert that a new connection reaches `ip` in time."""

    async def step(site):
        begun_s = site.time()
        outcome = await site.connect()
        took_s = round(site.time() - begun_s, 3)
        assert outcome == ip, outcome
        assert took_s <= within_s, took_s

    return step


def raises(error_class, *, overdue="", mentions=""):
    """Assert that connecting fails with this error, which lists the names in `overdue` as slow lookups."""

    async def step(site):
        error = await site.connect()
        assert type(error) is error_class, error
        assert error.detail.get("lookups", []) == overdue.split(), error
        assert mentions in error.message, error

    return step


def is_cancelled(*, after_s):
    """Start to connect, and cancel that after `after_s`. Assert that it had not ended by then."""

    async def step(site):
        with suppress(TimeoutError):
            async with asyncio.timeout(after_s):
                raise AssertionError(f"the call ended with {await site.connect()}")

    return step


def has_running_lookups(count):
    async def step(site):
        assert site.running == count, site.running

    return step
