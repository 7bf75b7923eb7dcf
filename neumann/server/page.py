"""GET /: the web console.

The page holds no data and so needs no token: its scripts request everything with the user's token. It has
only the options with which its commands name this node, without the paths of secrets. The files of console/
are sent as one document, so that no browser mixes those of two releases during an upgrade.
"""

import html
import json
import re
from base64 import b64encode
from hashlib import sha256
from importlib.resources import files

from neumann.config import Config
from neumann.node.admin.inputs import Inputs
from neumann.node.node import Node
from neumann.remedy import (
    WITHOUT_STORE,
    NodeFlags,
    admin_command,
    another_node,
    current_flags,
    explain_config,
    using_flags,
)
from neumann.server.http import Response
from neumann.server.request import Request
from neumann.server.routes import HTML, route

_SCRIPTS = (
    *("common.js", "commands.js", "tuple_keys.js", "place.js"),
    *("grid.js", "data.js"),
    *("changes.js", "chart.js", "writers.js"),
    *("timeline.js", "queues.js", "overview.js"),
    "main.js",
)
"""These files are concatenated in this order into one JavaScript module, so they share one scope."""
_COMMANDS_OF_SCRIPTS = ("backup", "jobs", "restore", "revert")
"""The commands that the scripts build with `adminCommand`."""


class PageRoutes:
    """Serves the console, with a policy that allows only its own script and style."""

    def __init__(self, node: Node) -> None:
        self._node = node
        style, script = _read("style.css"), "".join(map(_read, _SCRIPTS))
        self._template = _read("index.html")
        self._parts = {"style": style, "scripts": script}
        self._policy = (
            f"default-src 'none'; style-src {_hash_of(style)}; script-src {_hash_of(script)}; "
            "connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
        )

    @route("GET", "/", "anybody", returns=HTML)
    async def get_page(self, request: Request, inputs: Inputs) -> Response:
        """Serve the web console.

        It has the status, recovery timeline, backups, and read-only views of data and changes.
        """
        # A reload can turn on tokens or TLS, which changes the options of the commands.
        config = self._node.config
        with using_flags(config.node_flags):
            parts = self._parts | _command_parts(config)
        page = re.sub(r"/\* (\w+) \*/", lambda marker: parts[marker[1]], self._template)

        headers = {"Content-Security-Policy": self._policy}
        return Response(page.encode(), "text/html; charset=utf-8", headers=headers)


def _command_parts(config: Config) -> dict[str, str]:
    """Return the markup for each marker in index.html that stands for a command or its options."""
    flags = current_flags().public()
    calling = flags._replace(token_file="TOKEN_FILE") if _needs_token_option(config, flags) else flags
    # The commands without a store are listed so that `withTokenOption` adds nothing to them.
    options = {name: calling.options_for(name) for name in (*_COMMANDS_OF_SCRIPTS, *sorted(WITHOUT_STORE))}
    options["restore"] = flags.options_for("restore")  # The nodes are stopped, so it needs no token.

    texts = {
        "options": json.dumps(options),
        "rejoin": admin_command("rejoin", on=another_node().public()),
        "placeholders": explain_config(flags),
        "status": admin_command("status", on=calling),
    }
    return {marker: html.escape(text) for marker, text in texts.items()}


def _needs_token_option(config: Config, flags: NodeFlags) -> bool:
    """Return whether a command with these flags finds no credential, although the node requires a token.

    A `tokens_file` has only hashes, so a command cannot take its token from there.
    """
    security = config.security
    if not security.tokens_file or security.token_file or flags.socket_dir:
        return False

    # Over TLS, a command presents the node's certificate, if it finds [security] without an option.
    has_certificate = security.tls in ("prefer", "require") and not flags.ca_file
    return not has_certificate


def _read(name: str) -> str:
    return files("neumann.server").joinpath("console").joinpath(name).read_text(encoding="utf-8")


def _hash_of(part: str) -> str:
    """Return the Content-Security-Policy source that allows exactly this style or script."""
    return f"'sha256-{b64encode(sha256(part.encode()).digest()).decode()}'"
