"""GET /admin/backups: what `neumann-admin backup-list` says of the repository of this node's configuration.

Reading a repository may take long, and another host or a store may not answer. So a child process does it,
and what it said counts for some seconds: a page can ask every second.
"""

from __future__ import annotations

import asyncio
import json
from typing import Any

from neumann.env.programs import Programs
from neumann.node.inputs import Inputs
from neumann.node.node import Node
from neumann.server.http import Answer, answer
from neumann.server.request import Request
from neumann.server.routes import route

_FRESH_S = 5.0
NOTHING: dict[str, Any] = {"repo": None, "lines": [], "windows": [], "backups": []}
"""The answer of a node whose configuration names no place with backups."""


class Backups:
    """The repository as it was some seconds ago."""

    def __init__(self, node: Node, programs: Programs) -> None:
        self._node = node
        self._programs = programs
        self._reading: asyncio.Task[dict[str, Any]] | None = None
        self._read_s = 0.0

    async def read(self) -> dict[str, Any]:
        """What backup-list prints, or NOTHING if the configuration names no place. Raises its error."""
        if not self._node.config.backup.repo:
            return NOTHING
        loop, reading = asyncio.get_running_loop(), self._reading
        if reading is None or (reading.done() and loop.time() - self._read_s > _FRESH_S):
            reading = self._reading = loop.create_task(self._read())
        return await asyncio.shield(reading)

    async def _read(self) -> dict[str, Any]:
        try:
            end = await self._programs.run("backup-list", "--format", "json", "--quiet", is_idle=True)
        finally:
            self._read_s = asyncio.get_running_loop().time()
        if not end.output:
            raise end.error
        found: dict[str, Any] = json.loads(end.output)
        return found

    async def close(self) -> None:
        """End a child that is reading."""
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.wait([self._reading])


class BackupRoutes:
    """The handler."""

    def __init__(self, backups: Backups) -> None:
        self._backups = backups

    async def close(self) -> None:
        """End what it has begun."""
        await self._backups.close()

    @route("GET", "/admin/backups", "metrics")
    async def get_backups(self, request: Request, inputs: Inputs) -> Answer:
        """The answer of neumann-admin backup-list, at most some seconds old."""
        return answer(await self._backups.read())
