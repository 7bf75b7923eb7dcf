"""What probes and other callers without a credential get from a node."""

import asyncio
import json
import os
import re
import sys

import pytest

from tests.server.test_access import make_credentials, serving, with_tls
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
