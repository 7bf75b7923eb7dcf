"""GET /: the web console.

The page holds no data and so needs no token: its scripts request everything with the user's token. The files
of console/ are sent as one document, so that no browser mixes those of two releases during an upgrade.
"""

from __future__ import annotations

from base64 import b64encode
from hashlib import sha256
from importlib.resources import files

from neumann.node.admin.inputs import Inputs
from neumann.server.http import Response
from neumann.server.request import Request
from neumann.server.routes import HTML, route

_SCRIPTS = ("common.js", "timeline.js", "data.js", "changes.js", "writers.js", "queues.js", "overview.js")
"""These files are concatenated in this order into one JavaScript module, so they share one scope."""


class PageRoutes:
    """Serves the console, assembled once, with a policy that allows only its own script and style."""

    def __init__(self) -> None:
        style, script = _read("style.css"), "".join(map(_read, _SCRIPTS))
        page = _read("index.html").replace("/* style */", style).replace("/* scripts */", script)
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


def _read(name: str) -> str:
    return files("neumann.server").joinpath("console").joinpath(name).read_text(encoding="utf-8")


def _hash_of(part: str) -> str:
    """Return the Content-Security-Policy source that allows exactly this style or script."""
    return f"'sha256-{b64encode(sha256(part.encode()).digest()).decode()}'"
