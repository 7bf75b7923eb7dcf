"""GET /admin/backups: the output of `neumann-admin backup-list` for this node's repository.

A listing can take long, so a worker process makes it, and it is cached: a page can ask every second. With
`protect` it stays valid for longer, because the leader's status shows when the repository has changed.
"""

from __future__ import annotations

import asyncio
from typing import Any

from neumann.backup.policy import Keep
from neumann.node.inputs import Inputs
from neumann.node.node import Node
from neumann.protection import jobs
from neumann.recovery.coverage import Archived, ClusterView
from neumann.server.http import Answer, answer
from neumann.server.request import Request
from neumann.server.routes import route

_FRESH_S, _PROTECTED_FRESH_S = 5.0, 60.0
NOTHING: dict[str, Any] = {"repo": None, "lines": [], "windows": [], "backups": []}
"""The response of a node whose configuration names no repository."""


class BackupRoutes:
    """The handler, with its cache."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._reading: asyncio.Task[dict[str, Any]] | None = None
        self._read_s = 0.0
        self._state: object = None

    async def close(self) -> None:
        """End a listing in progress."""
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.wait([self._reading])

    @route("GET", "/admin/backups", "metrics")
    async def get_backups(self, request: Request, inputs: Inputs) -> Answer:
        """The output of neumann-admin backup-list, cached for up to a minute."""
        if not self._node.config.backup.repo:
            return answer(NOTHING)
        state = await self._protection_state()
        loop, reading = asyncio.get_running_loop(), self._reading
        if reading is None or (reading.done() and self._is_stale(reading, state)):
            self._state, reading = state, loop.create_task(self._read())
            self._reading = reading
        return answer(await asyncio.shield(reading))

    def _is_stale(self, read: asyncio.Task[dict[str, Any]], state: object) -> bool:
        is_watched = state is not None and not read.cancelled() and read.exception() is None
        age_s = asyncio.get_running_loop().time() - self._read_s
        return state != self._state or age_s > (_PROTECTED_FRESH_S if is_watched else _FRESH_S)

    async def _protection_state(self) -> object:
        """A value that changes when the leader sees a new backup, check or problem; None if it sees none."""
        config = self._node.config.backup
        if config.protect != config.repo or not (seen := (await self._node.status()).get("protection")):
            return None
        steps = [problem["step"] for problem in seen["problems"]]
        return [seen[key] for key in ("repository", "last_backup", "last_verification", "last_drill")], steps

    async def _read(self) -> dict[str, Any]:
        config, replica = self._node.config.backup, self._node.replica
        own = Archived(replica.identity.cluster_id, str(replica.identity.timeline), 0) if replica else None
        job = jobs.ListBackups(Keep.of(config), ClusterView(own, is_running=own is not None))
        try:
            return await jobs.submit(self._node.env, config, config.repo, job, "read")
        finally:
            self._read_s = asyncio.get_running_loop().time()
