"""A server with TLS and tokens."""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from click.testing import CliRunner

from neumann.cli import commands
from neumann.config import ROLES, Config, SecurityConfig
from neumann.env.tls import client_context
from neumann.node.node import Node
from neumann.runtime import real_env
from neumann.server import admin
from neumann.server import rpc as rpc_server
from neumann.server.access import Access, load
from neumann.server.reload import Reload


class Closed(NamedTuple):
    """A node that takes nobody without a credential. `tokens`: role -> token."""

    config: Config
    node: Node
    reload: Reload
    tokens: dict[str, str]
    files: Path

    def context(self, name: str = "") -> ssl.SSLContext:
        """TLS for a caller, with the certificate of that name."""
        own = (f"{self.files}/{name}.pem", f"{self.files}/{name}.key") if name else ("", "")
        return client_context(f"{self.files}/ca.pem", *own)


def run(*words: str) -> str:
    """One call of neumann-admin in this process."""
    result = CliRunner().invoke(commands.group, words, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


def make_credentials(files: Path) -> dict[str, str]:
    """Certificates of n1 and n2, and a token for each role."""
    run("cert-create", "--dir", str(files), "n1=127.0.0.1", "n2=127.0.0.1", "stranger=127.0.0.1")
    tokens = {}
    for role in ROLES:
        output = run("token-create", f"a-{role}", role, "--tokens-file", str(files / "tokens"))
        tokens[role] = output.split()[1]
    return tokens


def with_tls(config: Config, files: Path, mode: str) -> Config:
    """The same configuration with these certificates and tokens."""
    security = SecurityConfig(
        tls=mode,
        tls_cert_file=str(files / "n1.pem"),
        tls_key_file=str(files / "n1.key"),
        tls_ca_file=str(files / "ca.pem"),
        tokens_file=str(files / "tokens"),
    )
    peers = {"n1": config.node.listen, "n2": "127.0.0.1:1"}
    return replace(config, security=security, node=replace(config.node, peers=peers))


@asynccontextmanager
async def serving(config: Config, tokens: dict[str, str], files: Path) -> AsyncIterator[Closed]:
    """A node that serves HTTP and RPC."""
    guard = Access(load(real_env().disk, config))
    alone = replace(config, node=replace(config.node, peers={}))
    async with AsyncExitStack() as stack:
        node = await Node.start(alone, real_env(guard.tls), bootstrap=True)
        stack.push_async_callback(node.stop)
        node.take_config(config)
        stack.push_async_callback((await rpc_server.serve(node, config.node.listen, guard)).close)
        reload = Reload(node, config, None, guard)
        stack.push_async_callback((await admin.serve(node, config, reload)).close)
        await node.barrier()
        yield Closed(config, node, reload, tokens, files)
