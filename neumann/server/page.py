"""GET /: the web console.

The page holds no data and so needs no token: its scripts request everything with the user's token. It has
only the options with which its commands name this node, without the paths of secrets. The files of console/
are sent as one document, so that no browser mixes those of two releases during an upgrade.
"""

from __future__ import annotations

import html
import json
import re
from base64 import b64encode
from hashlib import sha256
from importlib.resources import files

from neumann.node.admin.inputs import Inputs
from neumann.remedy import admin_command, another_node, current_flags
from neumann.server.http import Response
from neumann.server.request import Request
from neumann.server.routes import HTML, route

_SCRIPTS = ("common.js", "timeline.js", "data.js", "changes.js", "writers.js", "queues.js", "overview.js")
"""These files are concatenated in this order into one JavaScript module, so they share one scope."""
_COMMANDS_OF_SCRIPTS = ("backup", "jobs", "restore", "revert")
"""The commands that the scripts build with `adminCommand`."""


class PageRoutes:
    """Serves the console, assembled once, with a policy that allows only its own script and style."""

    def __init__(self) -> None:
        style, script = _read("style.css"), "".join(map(_read, _SCRIPTS))
        parts = {"style": style, "scripts": script, **_command_parts()}
        page = re.sub(r"/\* (\w+) \*/", lambda marker: parts[marker[1]], _read("index.html"))
        self._document = page.encode()
        self._policy = (
            f"default-src 'none'; style-src {_hash_of(style)}; script-src {_hash_of(script)}; "
            "connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
        )

    @route("GET", "/", "anybody", returns=HTML)
    async def get_page(self, request: Request, inputs: Inputs) -> Response:
        """Serve the web console.

        It has the status, recovery timeline, backups, and read-only views of data and changes.
        """
        headers = {"Content-Security-Policy": self._policy}
        return Response(self._document, "text/html; charset=utf-8", headers=headers)


def _command_parts() -> dict[str, str]:
    """Return the markup for each marker in index.html that stands for a command or its options."""
    flags = current_flags().public()
    texts = {
        "options": json.dumps({name: flags.options_for(name) for name in _COMMANDS_OF_SCRIPTS}),
        "rejoin": admin_command("rejoin", on=another_node()),
        "status": admin_command("status", on=flags),
    }
    return {marker: html.escape(text) for marker, text in texts.items()}


def _read(name: str) -> str:
    return files("neumann.server").joinpath("console").joinpath(name).read_text(encoding="utf-8")


def _hash_of(part: str) -> str:
    """Return the Content-Security-Policy source that allows exactly this style or script."""
    return f"'sha256-{b64encode(sha256(part.encode()).digest()).decode()}'"
