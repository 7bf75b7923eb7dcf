"""GET /admin/backups: the output of `neumann-admin backup-list` for this node's repository."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypedDict

from neumann.node.admin.inputs import Inputs
from neumann.node.node import Node
from neumann.node.protection.listings import Listings
from neumann.server.http import Response, json_response
from neumann.server.request import Request
from neumann.server.routes import route

if TYPE_CHECKING:
    from neumann.backup.listing import BackupJson
    from neumann.backup.restorable.summary import TimelineJson
    from neumann.format.status_replies import WindowJson


class _EmptyListing(TypedDict):
    """The keys that a listing has even without a repository."""

    repo: None
    lines: list[TimelineJson]
    windows: list[WindowJson]
    backups: list[BackupJson]


NOTHING: _EmptyListing = {"repo": None, "lines": [], "windows": [], "backups": []}
"""The response of a node whose configuration names no repository."""


class BackupRoutes:
    """Lists the node's repository over HTTP."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._listings = Listings(node)

    async def close(self) -> None:
        """End a listing in progress."""
        await self._listings.close()

    @route("GET", "/admin/backups", "metrics")
    async def get_backups(self, request: Request, inputs: Inputs) -> Response:
        """List backups like neumann-admin backup-list. In a large repository, the log may be an hour old."""
        return json_response(await self._listings.read() if self._node.config.backup.repo else NOTHING)
