"""`Store`: the common interface of `neumann.open` and `neumann.connect`."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Any

from neumann.client.arguments import text
from neumann.client.locks import Held, hold
from neumann.client.watch import Watchable

if TYPE_CHECKING:
    from neumann.backup.take import BackupResult
    from neumann.env.owner import PathLike
    from neumann.progress import Progress


class Store(Watchable):
    """Rows, watches and locks. Methods raise the classes of `neumann.errors`."""

    _key_file = ""
    """The configured `encryption_key_file`."""

    def lock(
        self, name: str, *, ttl: float = 10.0, wait_s: float | None = None
    ) -> AbstractAsyncContextManager[Held]:
        """A cluster-wide lock: `async with db.lock("nightly") as held:`.

        Waiters are served in order of arrival. After `wait_s` seconds the wait raises LockTimeout; 0 tries
        once. If the holder dies, the lock expires after `ttl` seconds.

        A block that ends without an error held the lock throughout. If the lock is lost, the block is
        cancelled and raises LockLost."""
        return hold(self, name, ttl, wait_s)

    async def backup(
        self,
        repository: PathLike,
        *,
        name: str = "",
        encryption_key_file: PathLike | None = None,
        progress: Progress | None = None,
    ) -> BackupResult:
        """Back up the current state to an existing directory, to `host:path` or to `s3://bucket/prefix`.

        Writes continue. Only table files that the repository lacks are copied. `progress` is called from
        another thread with (bytes copied, bytes to copy). See `neumann.Repository` for restores.
        `encryption_key_file` defaults to the one that `neumann.open` was given; "" means no encryption."""
        from neumann.client.backup import back_up  # a store that takes no backup starts faster

        key_file = self._key_file if encryption_key_file is None else encryption_key_file
        return await back_up(self._operation, repository, text("name", name), key_file, progress)

    @abstractmethod
    async def _operation(self, name: str, inputs: Mapping[str, object]) -> Mapping[str, Any]:
        """Run an operation of node/admin.py that may safely be repeated."""
