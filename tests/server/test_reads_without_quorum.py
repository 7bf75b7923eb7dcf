"""Every read route confirms with a quorum that its data is current, unless the caller asks for `stale`.

That is the rule R2 in docs/internals/architecture.md. The routes come from the server's route table, so a new
one is tested automatically.
"""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace

import aiohttp
import pytest

from neumann.node.replica import reader
from neumann.server.admin import HANDLERS
from neumann.server.routes import routes_of
from neumann.server.running import running
from tests.server.conftest import Web
from tests.support.nodes import configs_of, is_formed, leads
from tests.support.polling import until

pytestmark = pytest.mark.integration

READ_ROUTES = [route for route in routes_of(*HANDLERS) if route.role == "read"]
REQUIRED_INPUTS = {"sql": "SELECT count(*) FROM t", "tables": ["t"]}
VARIANTS = [{}, {"stale": True}, {"watch": True}, {"where": {"field": 1}}, {"queue": "mail"}]
"""Inputs that select another code path. Each route is called with those that it declares."""


def requests():
    """Yield a route and its inputs for each request."""
    for route in READ_ROUTES:
        declared = {spec.name: spec for spec in (*route.query, *route.body)}
        required = {name: REQUIRED_INPUTS[name] for name, spec in declared.items() if spec.needed}
        for variant in VARIANTS:
            if variant.keys() <= declared.keys():
                yield route, required | variant


async def status_of(web, route, inputs):
    """Call a route for the row t/k, with the inputs in its body or else its URL. Return the status."""
    url = web.url + route.plain_path.format(table="t", key="k")
    query = {name: str(value).lower() for name, value in inputs.items()}
    options = {"json": inputs} if route.body else {"params": query}
    async with web.session.request(route.method, url, **options) as response:
        return response.status


@pytest.mark.parametrize("was_leader", [True, False])
async def test_without_a_quorum_only_stale_reads_are_served(tmp_path, free_ports, monkeypatch, was_leader):
    async with AsyncExitStack() as stack:
        # Start three nodes, each in its own exit stack so that it can be stopped alone.
        servers = []
        lifetimes = [await stack.enter_async_context(AsyncExitStack()) for _ in range(3)]
        for config, port, lifetime in zip(configs_of(tmp_path, 3), free_ports(3), lifetimes, strict=True):
            with_http = replace(config, node=replace(config.node, admin_listen=f"127.0.0.1:{port}"))
            servers.append(await lifetime.enter_async_context(running(with_http, bootstrap=True)))
        await until(lambda: is_formed(servers), "three voters")
        node = next(server.node for server in servers if leads(server.node) == was_leader)

        session = await stack.enter_async_context(aiohttp.ClientSession())
        web = Web(session, f"http://{node.config.node.admin_listen}", node)
        async with asyncio.timeout(60):  # A busy machine may cause an election.
            while (await web.request("PUT", "/kv/t/k", {"field": 1})).status != 200:
                await asyncio.sleep(0.05)

        # With a quorum, every read succeeds.
        for route, inputs in requests():
            assert await status_of(web, route, inputs) == 200, (route.name, inputs)

        # Stop the other two nodes.
        for server, lifetime in zip(servers, lifetimes, strict=True):
            if server.node is not node:
                await lifetime.aclose()
        monkeypatch.setattr(reader, "LEADER_WAIT_S", 0.05)

        for route, inputs in requests():
            expected = 200 if "stale" in inputs else 503
            assert await status_of(web, route, inputs) == expected, (route.name, inputs)
