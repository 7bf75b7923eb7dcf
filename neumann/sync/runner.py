"""The thread in which the async store behind a sync store runs."""

from __future__ import annotations

import atexit
from collections.abc import Callable
from typing import TYPE_CHECKING

from neumann import at_exit
from neumann.client import Client
from neumann.client.lifetime import store_closed
from neumann.client.row_cache import NO_CACHE, Cached
from neumann.client.rpc.blocking import BlockingLink
from neumann.embedded import exit_errors, sharing
from neumann.env.blocking_connection import can_block
from neumann.env.loop_thread import LoopThread
from neumann.env.mutex import Mutex
from neumann.env.turns import Turns

if TYPE_CHECKING:
    from neumann.embedded.in_process import EmbeddedStore

_inherited: list[tuple[LoopThread, object]] = []
"""A forked child must not delete the event loops of its parent, or the stores that ran in them."""


class Runner:
    """Opens an async store at its first call, and runs it until `close`. Several handles may share it.

    Attributes:
        peek: `Transport.peek` for the application's threads.
        link: The blocking connection, if the store has one.
        turns: Lets the threads update a row one after another.
        files: The identity of the data directory when the store was opened.
        is_forked: Whether the store was opened by a parent of this process.
    """

    def __init__(self, store: EmbeddedStore | Client, data_dir: str = "") -> None:
        self.store = store
        self.peek: Callable[[str, str, bool], Cached] = NO_CACHE.find
        self.link: BlockingLink | None = None
        self.turns = Turns()
        self.files: list[tuple[int, int]] | None = None
        self.thread: LoopThread | None = None
        self.is_forked = False
        self.is_closed = False
        self._data_dir = data_dir
        self._opening = Mutex()

    def start(self, *, needs_leader: bool = True) -> LoopThread:
        """Return the running thread. The first call opens the store. A forked child gets its own thread."""
        thread = self.thread
        if thread is not None and thread.is_alive:
            return thread
        if thread is None and self._data_dir:
            sharing.close_unreferenced()
        with self._opening:
            if self.is_closed:
                raise store_closed()
            if self.thread is None:
                return self._use(self._open(needs_leader))
            if self.thread.is_alive:
                return self.thread
            _inherited.append((self.thread, self.store))
            self.is_forked = True
            self.turns = Turns()  # The parent's threads may hold the old ones.
            return self._use(LoopThread("neumann.sync"))

    def close(self) -> None:
        """Close the store, and end its thread."""
        # At exit, the upload precedes the handlers from before the `open`, and the closing follows them.
        at_exit.unregister(self._close_at_exit)
        atexit.unregister(self._upload_at_exit)
        with self._opening:
            thread = self.thread
            self.thread = None
            self.is_closed = True
            if self.link is not None:
                self.link.close()
        if thread is None:
            return
        if not thread.is_alive:
            _inherited.append((thread, self.store))
            return
        try:
            if isinstance(self.store, Client) or not self.is_forked:
                thread.run(self.store.close())
        finally:
            thread.close()

    def _open(self, needs_leader: bool) -> LoopThread:
        thread = LoopThread("neumann.sync")
        try:
            if needs_leader or type(self.store) is not Client:
                thread.run(self.store.transport.open())
        except BaseException:
            thread.close()
            raise
        if self._data_dir:
            self.files = sharing.file_ids(self._data_dir)
        if isinstance(self.store, Client):  # It may serve peers or a port, even without a reference.
            at_exit.register(self._close_at_exit)
        else:
            atexit.register(self._upload_at_exit)
        return thread

    def _close_at_exit(self) -> None:
        exit_errors.attempt(self.store.transport.location, self.close)

    def _upload_at_exit(self) -> None:
        """See at_exit.py. For a shared store, its attachment does this."""
        store, thread = self.store, self.thread
        assert not isinstance(store, Client)
        if thread is not None and thread.is_alive and not self.is_forked:
            exit_errors.attempt(self._data_dir, lambda: thread.run(store.node.host.upload_before_exit()))

    def _use(self, thread: LoopThread) -> LoopThread:
        if not isinstance(self.store, Client):
            self.peek = self.store.transport.peek_in_thread
        elif can_block():
            self.peek = self.store.transport.peek
            self.link = BlockingLink(self.store.transport, thread)
        self.thread = thread
        return thread
