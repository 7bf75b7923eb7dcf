"""Which node `wal-receive` reads from, and whether that node knows where the log ends.

A node that is cut off or fenced still serves `log.read`, with a commit index that no longer advances. It must
keep doing so, because released receivers exit if that request keeps failing. So the receiver has to ask.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from neumann.errors import NeumannError, OutcomeUnknown, Unavailable
from neumann.format.history import History
from neumann.format.rpc import PROTOCOL_VERSION
from neumann.format.status import StatusView

_CALL_TIMEOUT_S = 10.0
_HELLO_TIMEOUT_S = 2.0

Rpc = Callable[[str, str, list[object], float], Awaitable[Any]]
"""An RPC: (address, method, params, time limit in seconds)."""


class Source:
    """One of `addresses` at a time, beginning with the first. `status`, if given, must be fresh."""

    def __init__(
        self, call: Rpc, addresses: Sequence[str], token: str = "", status: StatusView | None = None
    ) -> None:
        self.addresses = addresses
        self.has_leader = False
        """Whether this node had a leader, and was not fenced, at the last check."""
        self._call = call
        self._token = token
        self._status = status
        self._position = 0

    @property
    def address(self) -> str:
        return self.addresses[self._position]

    async def call(self, method: str, *params: object) -> Any:
        return await self._call(self.address, method, list(params), _CALL_TIMEOUT_S)

    def move_to_next(self) -> None:
        self._position = (self._position + 1) % len(self.addresses)
        self.has_leader = False

    async def check_leader(self) -> None:
        self.has_leader = await self._reports_leader(self.address)

    async def move_to_node_with_leader(self) -> bool:
        """False if there is none. The source then stays, because it may still have entries to send."""
        replies = await asyncio.gather(*map(self._reports_leader, self.addresses))
        self.has_leader = any(replies)
        if self.has_leader:
            self._position = replies.index(True)
        return self.has_leader

    async def confirmed_commit(self, history: History) -> int | None:
        """The commit index of the first status of this timeline that was not DOWN, or None so far."""
        if self._commit_in_status(history) is None:
            try:
                self._status = StatusView.from_json(await self.call("status"))
            except (Unavailable, OutcomeUnknown):
                return None
        return self._commit_in_status(history)

    def _commit_in_status(self, history: History) -> int | None:
        cluster = self._status.cluster if self._status is not None and self._status.is_serving else None
        if cluster is None or cluster.timeline != str(history.timeline):
            return None
        return cluster.commit_index

    async def _reports_leader(self, address: str) -> bool:
        # Each `hello` authenticates the connection again, so one without the token would drop its rights.
        greeting: list[object] = [PROTOCOL_VERSION, self._token, None, None]
        try:
            hello = await self._call(address, "hello", greeting, _HELLO_TIMEOUT_S)
        except NeumannError:
            return False  # The lag is then reported as unknown, and `log.read` raises a lasting error.
        return bool(hello["leader"]) and not hello.get("has_ended")
