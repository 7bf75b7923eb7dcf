"""`Client`: a Store over the network."""

from collections.abc import Sequence
from datetime import timedelta
from typing import Self

from neumann.client.rpc.transport import RpcTransport
from neumann.client.store import Store
from neumann.defaults import TIMEOUT_S
from neumann.env.tls import Credentials


class Client(Store):
    """A Store over the network, created by `neumann.connect`. It connects on first use.

    Each event loop that uses it has its own connections, and closes them separately."""

    transport: RpcTransport

    def __init__(
        self,
        addresses: Sequence[str],
        timeout_s: float | timedelta = TIMEOUT_S,
        credentials: Credentials | None = None,
        writer: str | None = None,
    ) -> None:
        super().__init__(RpcTransport(addresses, timeout_s, credentials, writer))

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.transport.location!r}>"

    async def __aenter__(self) -> Self:
        await self.transport.open()
        return self

    @property
    def cluster_id(self) -> bytes | None:
        """The pinned cluster id, or None before the first response."""
        return self.transport.cluster.cluster_id

    @property
    def timeline(self) -> str | None:
        """The pinned timeline, or None before the first response."""
        return self.transport.cluster.timeline

    async def write(self, raw: bytes) -> int:
        """Commit one encoded command. This is for tools; applications use `put` and `batch`.

        Args:
            raw: A command as docs/internals/format.md specifies it.

        Returns:
            The index of the command.

        Raises:
            ConditionFailed: A condition does not hold. Nothing was written.
            Unavailable: The store is closed, or cannot write now. Nothing was written.
            OutcomeUnknown: No response arrived, so the write may or may not have taken effect.
        """
        return await self.transport.write(raw)
