"""Pinned views, on which transactions run after a conflict: the RPC methods `view.*`.

The client chooses the name of a view, so it can repeat `view.open`, and can release a view whose response it
never got. A repeated request may pin the same name on two nodes, so each read also states the index.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from neumann.errors import BadInput, NeumannError
from neumann.format.command import row_key
from neumann.format.find import parse_query
from neumann.node.reads.queries import LocalReads, Scans
from neumann.node.replica.replica import Replica
from neumann.node.replica.responses import as_version
from neumann.storage.store.view import View

VIEWS_MAX = 64
"""Each view holds a copy of the memtable's dictionary, and keeps replaced table files on the disk."""
IDLE_S = 60.0
_WAIT_S_MAX = 10.0
_FILTERED_ROWS = 5000


class _Pinned(NamedTuple):
    view: View
    applied_index: int
    replica: Replica


@dataclass
class _Entry:
    """A view, or a place in the queue for one. It has a slot exactly while `pinned` is set."""

    opening: asyncio.Task[NeumannError | None]
    expiry: asyncio.TimerHandle | None = None
    pinned: _Pinned | None = None


class Views:
    """The pinned views of one node."""

    def __init__(self, reads: LocalReads, scans: Scans) -> None:
        self._reads = reads
        self._scans = scans
        self._slots = asyncio.Semaphore(VIEWS_MAX)
        self._entries: dict[bytes, _Entry] = {}

    def __len__(self) -> int:
        return len(self._entries)

    async def respond(self, method: str, params: Sequence[Any]) -> Any:
        """Carry out a method. The result of a read is None if the view is lost."""
        match method, params:
            case "view.open", (bytes() as name, int() | float() as wait_s) if wait_s >= 0:
                return await self._open(name, min(wait_s, _WAIT_S_MAX))
            case "view.close", (bytes() as name,):
                self._release(name)
                return None
            case "view.get" | "view.scan" | "view.find", (bytes() as name, int() as index, *request):
                pinned = self._entries[name].pinned if name in self._entries else None
                if pinned is None or pinned.applied_index != index or pinned.replica.has_ended:
                    return None
                self._keep(name)
                return await self._read(pinned.view, method, request)
        raise BadInput(f"invalid params of {method}")

    def close(self) -> None:
        """Release all views, because the node stops."""
        for name in list(self._entries):
            self._release(name)

    async def _open(self, name: bytes, wait_s: float) -> int | None:
        """Return the index of the view, or None if the caller must ask again. It then keeps its place."""
        self._reads.replica()  # A node that does not serve refuses here.
        if name not in self._entries:
            self._entries[name] = _Entry(asyncio.create_task(self._pin(name)))
        entry = self._entries[name]
        self._keep(name)
        await asyncio.wait([entry.opening], timeout=wait_s)
        if entry.opening.done() and not entry.opening.cancelled() and (error := entry.opening.result()):
            self._release(name)
            raise error
        return entry.pinned.applied_index if entry.pinned else None

    async def _pin(self, name: bytes) -> NeumannError | None:
        """An error is returned for `_open` to raise, because the caller may never ask again."""
        entry = self._entries[name]
        await self._slots.acquire()
        try:
            await self._reads.barrier()
            replica = self._reads.replica()
            entry.pinned = _Pinned(replica.store.view(), replica.applier.applied_index, replica)
        except NeumannError as error:
            return error
        finally:
            if entry.pinned is None:
                self._slots.release()
        return None

    def _keep(self, name: bytes) -> None:
        entry = self._entries[name]
        if entry.expiry is not None:
            entry.expiry.cancel()
        entry.expiry = asyncio.get_running_loop().call_later(IDLE_S, self._release, name)

    def _release(self, name: bytes) -> None:
        entry = self._entries.pop(name, None)
        if entry is None:
            return
        entry.opening.cancel()
        if entry.expiry is not None:
            entry.expiry.cancel()
        if entry.pinned is not None:
            entry.pinned = None
            self._slots.release()

    async def _read(self, view: View, method: str, request: Sequence[Any]) -> list[Any]:
        scans = self._scans
        match method, request:
            case "view.get", (str() as table, str() as key):
                return [as_version(await scans.in_thread(partial(view.get, row_key(table, key))))]
            case "view.scan", (str() as table, str() as start, str() as stop, int() as limit, bool() as back):
                return list(await scans.page(table, start, stop, "", limit, back, stale=True, view=view))
            case "view.find", (plain, str() as start):
                query = parse_query(plain)
                page = await scans.page(
                    query.table, start, "", "", _FILTERED_ROWS, False, stale=True, view=view
                )
                rows = await scans.in_thread(lambda: [row for row in page.rows if query.matches(*row[:2])])
                return [rows, page.cursor]
        raise BadInput(f"invalid params of {method}")
