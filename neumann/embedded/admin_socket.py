"""Serves the HTTP API on a Unix socket in the data directory, for `neumann-admin --data-dir DIR`.

The HTTP server is loaded at the first connection. Most stores never need it, and may lack its packages.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import json

from neumann.env import local
from neumann.errors import NeumannError
from neumann.server.running import Running

_REQUEST_BYTES, _REQUEST_S = 65536, 5.0


async def serve_admin_socket(server: Running) -> None:
    """Serve until cancelled."""
    loop, node = asyncio.get_running_loop(), server.node
    with local.listen(node.config.node.data_dir, local.HTTP) as listening:
        while True:
            first, _ = await loop.sock_accept(listening)
            try:
                await node.host.io_thread.run(_import_server)
                break
            except ModuleNotFoundError as error:
                with first, contextlib.suppress(OSError, TimeoutError):  # the command has gone
                    await asyncio.wait_for(loop.sock_recv(first, _REQUEST_BYTES), _REQUEST_S)
                    await loop.sock_sendall(first, _refusal(error))
        from neumann.server import admin

        http = await admin.serve(node, node.config, server.reload, is_local=True)
        try:
            await loop.connect_accepted_socket(http.accept, first)
            with contextlib.closing(await loop.create_unix_server(http.accept, sock=listening)):
                await loop.create_future()
        finally:
            await http.close()


def _import_server() -> None:
    """In a thread: on the loop, the import would delay heartbeats."""
    importlib.invalidate_caches()  # the extra may have been installed since the last attempt
    importlib.import_module("neumann.server.admin")


def _refusal(error: ModuleNotFoundError) -> bytes:
    text = f"{error.name} is not installed in the application's environment"
    body = json.dumps({"code": NeumannError.code, "error": text, "remedy": "pip install 'neumann[server]'"})
    return f"HTTP/1.1 500 Internal Server Error\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
