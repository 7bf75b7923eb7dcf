"""Finds out whether a cluster could be bootstrapped from this node's state.

Without a leader, that may be the advice to the operator. A running replica is no proof: a member may run with
a corrupt table file, because it reads only what it needs, and a cluster with a leader repairs the file.
"""

from __future__ import annotations

import logging

from neumann.backup.restore.init_cluster import CHECK
from neumann.errors import (
    NeumannError,
)
from neumann.format.history import History
from neumann.node.lifecycle.host import Host

log = logging.getLogger(__name__)

_UNLED_S = 2.0  # most elections are over by then
_CHECK_AGAIN_S = 60.0


class StateCheck:
    """Keeps `Host.on_disk.intact` up to date."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._is_led = True
        self._check_at_ns = 0

    def update(self, *, is_led: bool) -> None:
        """Check the state once after the leader was lost, and again later if it is corrupt."""
        host = self._host
        now_ns = host.env.clock.monotonic_ns()
        if is_led != self._is_led:
            self._is_led = is_led
            self._check_at_ns = now_ns + int(_UNLED_S * 1e9)
            host.on_disk = host.on_disk._replace(intact=True)
        elif not is_led and 0 < self._check_at_ns <= now_ns and host.on_disk.vote:
            self._check_at_ns = 0
            host.spawn(self._try_state(host.on_disk.history))

    async def _try_state(self, history: History | None) -> None:
        host = self._host
        corruption = ""
        try:
            await host.env.jobs.run(CHECK, {"data_dir": host.paths.root}, is_idle=True)
        except NeumannError as error:
            corruption = error.message
        if self._is_led or host.on_disk.history != history:
            return
        host.on_disk = host.on_disk._replace(intact=not corruption)
        if corruption:
            log.error("no cluster can be bootstrapped from the state of this node: %s", corruption)
            self._check_at_ns = host.env.clock.monotonic_ns() + int(_CHECK_AGAIN_S * 1e9)
