"""`Store`: the common interface of `neumann.open` and `neumann.connect`."""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager, suppress
from typing import TYPE_CHECKING, Any

from neumann.client import arguments
from neumann.client.arguments import seconds, text
from neumann.client.locks import Held, hold
from neumann.client.queue import Queues
from neumann.client.rows import keeping
from neumann.client.transaction import Transactional
from neumann.errors import BadInput, Forbidden, OutcomeUnknown, RefusedByState, Unavailable
from neumann.format.status import Status
from neumann.query.statement import Params, QueryResult

if TYPE_CHECKING:
    from neumann.backup.take import BackupResult
    from neumann.env.owner import PathLike
    from neumann.progress import Progress

_RETRY_S = 0.05


class Store(Transactional, Queues):
    """Rows, transactions, queues, watches and locks. Methods raise the classes of `neumann.errors`."""

    _key_file = ""
    """The configured `encryption_key_file`."""

    async def __aexit__(self, _kind: object = None, raised: BaseException | None = None, *_: object) -> None:
        with keeping(raised):
            await self.close()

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

        key_file = (self._key_file or None) if encryption_key_file is None else encryption_key_file
        return await back_up(self._operation, repository, text("name", name), key_file, progress)

    async def wait_protected(self, timeout_s: float = 60.0) -> None:
        """Wait until every write that was acknowledged before this call, to any client, is in the repository
        of `protect`, or has been archived by `archive_command`. With `protect`, a restore of `latest` has
        them then.

        Raises Unavailable with the cause after `timeout_s`; the upload continues. Raises RefusedByState if
        nothing protects the store, or if its node is older than release 0.4.0."""
        inputs: dict[str, object] = {}
        problem = "the leader has not confirmed the upload"
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds("timeout_s", timeout_s)):
                while True:
                    try:
                        reply = await self._operation("wait_protected", inputs)
                    except (Unavailable, OutcomeUnknown) as error:
                        if not inputs and isinstance(error, Unavailable):
                            raise  # as any call does, for example on a closed store
                        problem = error.message
                        await asyncio.sleep(_RETRY_S)
                        continue
                    except (BadInput, Forbidden) as error:
                        if isinstance(error, Forbidden) and "role" in error.detail:
                            raise  # earlier releases send no detail
                        raise RefusedByState(
                            f"the node is too old for wait_protected: {error.message}",
                            remedy="upgrade every node to release 0.4.0 or later",
                        ) from error
                    if not reply["problem"]:
                        return
                    inputs, problem = {"index": reply["index"]}, reply["problem"]
        raise Unavailable(
            f"the writes are not known to be in the repository after {timeout_s:g} s: {problem}",
            remedy="the upload continues: wait again, or see the problems in status()",
        )

    @abstractmethod
    async def tables(self, *, stale: bool = False) -> list[str]:
        """Names of the tables that hold a row."""

    async def query(
        self, sql: str, params: Params = (), *, stale: bool = False, rows_max: int | None = None
    ) -> QueryResult:
        """Run one SQL statement on a consistent view of all tables; returns columns, rows and the index."""
        rows_max = arguments.count("rows_max", rows_max)
        return await self._query(text("sql", sql), arguments.sql_params(params), bool(stale), rows_max)

    @abstractmethod
    async def _query(self, sql: str, params: Params, stale: bool, rows_max: int | None) -> QueryResult:
        """Run a statement whose arguments have been checked."""

    @abstractmethod
    async def snapshot(self) -> dict[str, Any]:
        """Take a snapshot, and publish it on a majority."""

    @abstractmethod
    async def restore_point(self, name: str) -> dict[str, Any]:
        """Create a named restore point, as a target for point-in-time recovery."""

    @abstractmethod
    async def status(self) -> Status:
        """The verdict with its cause and remedy, the leader, the members and the state of protection."""

    @abstractmethod
    async def close(self) -> None:
        """Close the store."""

    @abstractmethod
    async def _operation(self, name: str, inputs: Mapping[str, object]) -> Mapping[str, Any]:
        """Run an operation of node/admin.py that may safely be repeated."""
