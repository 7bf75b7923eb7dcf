"""What probes and other callers without a credential get from a node."""

import asyncio
import json
import os
import re
import sys
from contextlib import AsyncExitStack
from dataclasses import replace

import aiohttp
import pytest

import neumann
from neumann.config import BackupConfig
from neumann.errors import Unavailable
from neumann.server.running import running
from tests.backends.quirks import LOCATION, store  # noqa: F401
from tests.backends.scripted_s3 import error
from tests.server.secured import make_credentials, serving, with_tls
from tests.support.nodes import config_of, until
from tests.support.pages import DOCS


async def check_like_the_image(config, mode):
    """The exit code of the Dockerfile's HEALTHCHECK, in a container whose settings name this TLS mode."""
    dockerfile = (DOCS.parent / "Dockerfile").read_text().replace("\\\n", "")
    _, *arguments = json.loads(re.search(r"^HEALTHCHECK .*CMD (.*)", dockerfile, re.MULTILINE)[1])
    environ = {
        "NEUMANN_NODE__ID": "n1",
        "NEUMANN_NODE__ADMIN_LISTEN": config.node.admin_listen,
        "NEUMANN_SECURITY__TLS": mode,
    }
    for key in ("tls_ca_file", "tls_cert_file", "tls_key_file"):
        environ[f"NEUMANN_SECURITY__{key.upper()}"] = getattr(config.security, key)
    process = await asyncio.create_subprocess_exec(sys.executable, *arguments, env=os.environ | environ)
    return await process.wait()


@pytest.mark.parametrize(("mode", "other"), [("off", "require"), ("prefer", "off"), ("require", "off")])
async def test_the_image_is_healthy_while_its_node_serves(node_config, tmp_path, mode, other):
    files = tmp_path / "certificates"
    config = with_tls(node_config, files, mode)
    async with serving(config, make_credentials(files), files) as served:
        assert await check_like_the_image(config, mode) == 0
        gauges = served.reload.access.gauges()
        assert not any(gauges["access_denied_total"].values())
        assert not gauges["unprotected_total"]
        assert await check_like_the_image(config, other) == 0
    assert await check_like_the_image(config, mode) == 1


@pytest.mark.parametrize("failing", ["listing", "restore"])
async def test_no_node_repeats_the_text_of_a_backend(store, tmp_path, free_ports, failing):  # noqa: F811
    private = "OnlyForOperators"
    store.reset(lambda _, request: (request.key or failing == "listing") and error(400, private))
    store.objects["wal/00000001-51d0c3a29f5b7e11.history"] = b"unread"
    peers = {name: f"127.0.0.1:{free_ports(1)[0]}" for name in ("n1", "n2")}
    backup = BackupConfig(repo=LOCATION, protect=LOCATION, restore_if_missing=True)
    async with AsyncExitStack() as stack, aiohttp.ClientSession() as http:
        nodes = []
        for name in peers:
            config = config_of(tmp_path, name, peers)
            own = replace(config.node, admin_listen=f"127.0.0.1:{free_ports(1)[0]}")
            server = await stack.enter_async_context(running(replace(config, node=own, backup=backup)))
            nodes.append(server.node)
        # The restore's process has a low priority, so on a busy machine it takes long to start.
        await until(lambda: all(private in node.serving()[1] for node in nodes), "both know the cause", 200)
        for own in (node.config.node for node in nodes):
            for path in ("/health", "/health/ready"):
                async with http.get(f"http://{own.admin_listen}{path}") as response:
                    assert response.status == 503
                    assert private not in await response.text()
            with pytest.raises(Unavailable) as raised:
                await neumann.connect(own.listen, timeout_s=0.3).__aenter__()
            assert private not in str(raised.value)
