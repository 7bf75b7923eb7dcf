"""GET /: one page to look at, for people.

It shows what the routes under /admin answer, and asks them itself, so it needs no token. page.html, page.css
and page.js are sent as one document: during an upgrade no browser mixes those of two releases.
"""

from __future__ import annotations

from base64 import b64encode
from hashlib import sha256
from importlib.resources import files

from neumann.node.inputs import Inputs
from neumann.server.http import Answer
from neumann.server.request import Request
from neumann.server.routes import HTML, route


class PageRoutes:
    """The handler of the page."""

    def __init__(self) -> None:
        page, style, script = (_read(f"page.{kind}") for kind in ("html", "css", "js"))
        self._document = page.replace("/* page.css */", style).replace("/* page.js */", script).encode()
        self._policy = (
            f"default-src 'none'; style-src {_hash_of(style)}; script-src {_hash_of(script)}; "
            "connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
        )

    @route("GET", "/", "anybody", answers=HTML)
    async def get_page(self, request: Request, inputs: Inputs) -> Answer:
        """A page for the browser: members, rates, and to which moments one can go back."""
        headers = {"Content-Security-Policy": self._policy}
        return Answer(self._document, "text/html; charset=utf-8", headers=headers)


def _read(name: str) -> str:
    return files("neumann.server").joinpath(name).read_text(encoding="utf-8")


def _hash_of(part: str) -> str:
    """How a policy names the only style or script that may be used."""
    return f"'sha256-{b64encode(sha256(part.encode()).digest()).decode()}'"
