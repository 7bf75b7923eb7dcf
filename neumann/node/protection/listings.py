"""Serves the output of `backup-list` cheaply enough for the web console to poll it every few seconds.

A listing reads every segment since the last backup, so a helper process builds it. With `protect`, the helper
also stores the listing of a large repository in that repository (`helper_jobs.list_backups`).

The stored listing is used while backups, checks, pins and copies are unchanged. What it says about the log
may then be an hour old, but the status has the log's current end.
"""

import asyncio
import json
from functools import partial
from typing import Any

from neumann.env.loggers import get_logger
from neumann.errors import NeumannError
from neumann.format.helper_messages import ListBackupsRequest
from neumann.node.node import Node
from neumann.node.protection import job_requests
from neumann.node.protection.hedging import Calls
from neumann.node.protection.stored_listing import read_listing

_log = get_logger("neumann.protection")
_FRESH_S = 5.0
"""How long a result is reused."""
_PATIENCE_S = 10.0

# The ages at which a stored listing is renewed.
_STORED_S = 3600.0
_STORED_WITH_PROBLEMS_S = 60.0


class Listings:
    """Serves one node's listing on its event loop, and renews the stored listing in the background."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._calls = Calls(node.env)
        self._reading: asyncio.Task[dict[str, Any]] | None = None
        self._renewing: asyncio.Task[None] | None = None
        self._read_s = 0.0
        """When the last read ended, on the loop's clock."""

    async def read(self) -> dict[str, Any]:
        """Return the listing. Concurrent callers share one read, and so do those of the next few seconds."""
        loop = asyncio.get_running_loop()
        reading = self._reading
        if reading is None or (reading.done() and loop.time() - self._read_s > _FRESH_S):
            reading = self._reading = loop.create_task(self._read())
        return await asyncio.shield(reading)

    async def close(self) -> None:
        """End a listing in progress."""
        tasks = [task for task in (self._reading, self._renewing) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._calls.close()

    async def _read(self) -> dict[str, Any]:
        """Return the stored listing if it is valid, or else build a new one."""
        env = self._node.env
        config = self._node.config.backup
        params = job_requests.listing_params(self._node)
        try:
            read_stored = partial(read_listing, env, config, params["timeline"])
            stored = await self._calls.run(read_stored, _PATIENCE_S) if params["is_stored"] else None
            if stored is None:
                return await self._list()
        finally:
            self._read_s = asyncio.get_running_loop().time()

        # The caller gets even an old listing immediately, and does not wait for its renewal.
        listing, listed_ns = stored
        limit_s = _STORED_WITH_PROBLEMS_S if listing["wrong"] else _STORED_S
        is_old = not 0 <= (env.clock.wall_ns() - listed_ns) / 1e9 < limit_s
        if is_old and (self._renewing is None or self._renewing.done()):
            self._renewing = asyncio.get_running_loop().create_task(self._renew())
        return listing

    async def _list(self) -> dict[str, Any]:
        """Build a new listing in a helper process."""
        node = self._node
        params = job_requests.listing_params(node)
        repository = job_requests.repository_request(node.config, node.config.backup.repo)
        request: ListBackupsRequest = {**repository, **params}
        result = await job_requests.submit(node.env, job_requests.LIST_BACKUPS, request)
        return dict(json.loads(result["listing"]))

    async def _renew(self) -> None:
        config = self._node.config.backup
        try:
            await self._list()
        except NeumannError as error:
            _log.warning("the stored listing of %s could not be renewed: %s", config.repo, error)
