"""Watches free disk space, so that writes are refused before the disk is full."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import Any

from neumann.errors import DiskFull, NeumannError
from neumann.node.replica.context import Context

log = logging.getLogger("neumann.replica.space")

_INTERVAL_S = 1.0


class SpaceWatch:
    """Measures once a second. `refusal` is the error for client writes while there is too little space."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._disk = context.env.disk
        self._root = context.paths.root
        self._free_bytes_min = context.config.store.disk_free_bytes_min
        self.free_bytes = self._disk.free_bytes(self._root)
        self.refusal: NeumannError | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._stopped = False

    def start(self) -> None:
        """Measure now, and then once a second."""
        if not self._stopped:
            self._timer = asyncio.get_running_loop().call_later(_INTERVAL_S, self.start)
            self._context.io_threads.io.submit(partial(self._disk.free_bytes, self._root), self._measured)

    def stop(self) -> None:
        """Stop measuring."""
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def _measured(self, free_bytes: Any, error: BaseException | None) -> None:
        if error is not None:
            log.warning("the free space under %s can't be determined: %s", self._root, error)
            return
        self.free_bytes = free_bytes
        self.refusal = None
        if free_bytes < self._free_bytes_min:
            text = f"{free_bytes} bytes are free under {self._root}, and {self._free_bytes_min} are kept free"
            self.refusal = DiskFull(text, remedy="free disk space; writes resume automatically")
        self._context.changed()
