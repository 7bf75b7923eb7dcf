"""The product's `Client` on the simulated network, for this campaign and for tests in tests/client.

Only the connection is replaced, so the client's sessions, its resends and its search for the leader run
unchanged. Until the world is *calm*, which means that its faults have stopped, the connection adds faults of
its own.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from neumann.client.client import Client
from neumann.client.rpc.contact import Contact
from neumann.client.rpc.dialer import Dialer, Hello, Reason
from neumann.client.rpc.urgent import UrgentContact
from neumann.errors import NeumannError, OutcomeUnknown, Unavailable
from neumann.format.extensions import ONE_OF
from tests.sim.interfaces import SimEntropy
from tests.sim.keeping import watch
from tests.sim.world import World

_CALL_S = 60.0
"""Longer than any timeout of the client."""
_BROKEN_SHARES = {"write": 0.1, "write_if": 0.3}
"""By method, the share of the requests whose connection breaks during faults."""
_MOVED_SHARE = 0.5
"""The share of stale gets that go to any node, as after a new connection. It may lag, or be cut off."""
_LATE_S = (0.0, 0.05, 0.05, 0.07)
"""The delays of a request whose connection broke: it arrives before, with or after its resent copy."""


class SimClient(Client):
    """A client of a simulated world. Create it inside the world's loop."""

    def __init__(self, world: World, name: str, timeout_s: float = 3.0) -> None:
        super().__init__([machine.address for machine in world.machines], timeout_s)
        self.world = world
        self.name = name
        self.random = world.random(name)
        self.net = world.network.endpoint(None, name)

        # Give the transport the simulation's randomness and clocks, and connections on its network.
        self.transport.context.entropy = SimEntropy(self.random)
        self.transport.context.monotonic_s = world.loop.time
        self.transport.context.wall_ns = lambda: round(world.loop.time() * 1e9)
        self.random.shuffle(self.transport.cluster.addresses)
        contact = self.transport._contacts[asyncio.get_running_loop()] = _Contact(self)
        self.transport._urgent[contact] = _UrgentContact(self)

    async def send(self, address: str, method: str, params: Sequence[object]) -> Any:
        """Send one request. During faults, the connection may break while a write is in flight."""
        if not self.world.is_calm and self.random.random() < _BROKEN_SHARES.get(method, 0):
            self.world.fault("broken connection", self.name)
            watch(self._send_late(address, method, params))
            raise OutcomeUnknown("the connection was lost before the response arrived")

        is_stale_get = method in ("get", "get_many") and params[-1]
        if is_stale_get:
            self.world.counts["stale gets"] += 1
            if not self.world.is_calm and self.random.random() < _MOVED_SHARE:
                address = self.random.choice(self.world.machines).address
        result = await self.net.call(address, method, list(params), _CALL_S)

        # Count the kinds of requests, so that tests can assert that a run has used them.
        if method in ("view.get", "view.scan", "view.find"):
            self.world.counts["lost views" if result is None else method] += 1
        elif method in ("find", "count", "offer", "withdraw"):
            self.world.counts[method] += 1
        if method in ("find", "view.find") and isinstance(params[-1], dict):
            self.world.counts[ONE_OF] += ONE_OF in params[-1]
        return result

    async def _send_late(self, address: str, method: str, params: Sequence[object]) -> None:
        await asyncio.sleep(self.random.choice(_LATE_S))
        with suppress(NeumannError):
            await self.net.call(address, method, list(params), _CALL_S)


class _Link:
    """A simulated connection to one node, with the interface of neumann.client.rpc.link.Link."""

    def __init__(self, client: SimClient, address: str, hello: dict[str, Any]) -> None:
        self.transport: object = self
        self.leader = hello["leader"]
        self.leads = hello["leader"] == hello["node_id"]
        self._client = client
        self.address = address

    def call(self, method: str, params: Sequence[object]) -> asyncio.Future[Any]:
        return asyncio.create_task(self._client.send(self.address, method, params))

    def close(self) -> None:
        self.transport = None

    retire = close


class _Contact(Contact):
    """The product's Contact, with a dialer for the simulated network."""

    def __init__(self, client: SimClient) -> None:
        super().__init__(client.transport.cluster, client.transport.context.timeout_s)
        self._dialer = _Dialer(client, self)


class _Dialer(Dialer):
    """Greets a node over the simulated network, and returns a `_Link` to it."""

    def __init__(self, client: SimClient, contact: Contact) -> None:
        super().__init__(client.transport.cluster, client.transport.context.timeout_s, contact.check_open)
        self._client = client

    async def hello(self, address: str, reasons: list[Reason]) -> Any:
        try:
            hello = await self._client.net.call(address, "hello", [*self._cluster.greeting()], self._dial_s)
        except (Unavailable, OutcomeUnknown) as error:
            reasons.append(Reason(f"{address}: {error.message}"))
            return None
        return Hello(_Link(self._client, address, hello), hello)


class _UrgentContact(_Contact, UrgentContact):
    """The product's UrgentContact, with the same dialer."""
