"""Which calls of `neumann.sync.open` share one open store: those with the same directory and settings."""

from __future__ import annotations

import logging
import os
import threading
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar
from weakref import WeakSet, WeakValueDictionary

import neumann.upgrade_guard_legacy  # noqa: F401
from neumann import at_exit
from neumann.client import Client
from neumann.embedded import exit_errors
from neumann.env import local
from neumann.errors import NeumannError
from neumann.format.names import Paths

if TYPE_CHECKING:
    from collections.abc import Callable

    from neumann.embedded.in_process import EmbeddedStore
    from neumann.embedded.shared import SharedStore

H = TypeVar("H")
log = logging.getLogger(__name__)
_stores: dict[OpenStore, None] = {}
"""A forked child keeps those of its parent, because it must not delete their event loops."""
_mutexes: WeakValueDictionary[tuple[int, str], threading.RLock] = WeakValueDictionary()
_guards: dict[int, threading.RLock] = {}


class OpenStore:
    """A store and its handles. `runner` runs the store (sync/runner.py), and opens it at its first call."""

    def __init__(self, store: EmbeddedStore | SharedStore, runner: Any) -> None:
        self.store = store
        self.runner = runner
        self.process = os.getpid()
        self.path = os.path.realpath(store.transport.config.node.data_dir)
        self.settings = _settings(store)
        self.handles: WeakSet[object] = WeakSet()
        self.unclosed = 0
        self.error: NeumannError | None = None
        self.is_outranked = False
        self.has_warned = False

    @property
    def is_unused(self) -> bool:
        """A shared store stays open without references, because it may serve peers or a port."""
        return not (self.unclosed if isinstance(self.store, Client) else self.handles)

    @property
    def is_healthy(self) -> bool:
        is_in_place = self.runner.files in (None, file_ids(self.path))
        return is_in_place and not (self.store.transport.has_failed or self.runner.is_closed)

    def leave(self, handle: object) -> None:
        """The last handle closes the store. A new `open` waits for that, or it would find it in use."""
        with _mutex(self.path):
            if handle in self.handles:
                self.handles.discard(handle)
                self.unclosed -= 1
                if self.error is not None:
                    raise self.error
                if self.is_unused:
                    self.close()
                self._warn_of_dropped_handles()

    def _warn_of_dropped_handles(self) -> None:
        """Only this warning depends on the garbage collector. The dropped handles may have other settings."""
        remaining = [one for one in _open_in(self.path) if isinstance(one.store, Client)]
        if any(one.handles or one.has_warned for one in remaining):
            return
        running = [one for one in remaining if one.is_healthy]
        if running and any(one.store.transport.config.backup.protect for one in (self, *running)):
            running[0].has_warned = True
            log.warning(
                "%s stays open until this program exits, because an earlier handle was never closed, as when "
                "a notebook's cell runs twice, so close has not waited for the last upload; "
                "close every handle, or call wait_protected before close",
                self.path,
            )

    def close(self) -> None:
        if self.process == os.getpid():
            _stores.pop(self, None)
        self.runner.close()

    def evict(self) -> None:
        """Close it for another `open`. An error belongs to its own handles, and not to that caller."""
        try:
            self.close()
        except NeumannError as error:
            log.error("closing the earlier store of %s failed: %s", self.path, error)
            self.error = error


def join(store: Any, new_runner: Callable[[Any, str], Any], new_handle: Callable[[Any, OpenStore], H]) -> H:
    """Return a new handle of the open store that has the directory and the settings of `store`.

    If there is none, a copy of `store` takes that role. `store` itself is never opened."""
    path = os.path.realpath(store.transport.config.node.data_dir)
    settings = _settings(store)
    with _mutex(path):
        joined = None
        for other in _open_in(path):
            is_shared = isinstance(other.store, Client)
            is_healthy = other.is_healthy
            if is_healthy and other.settings == settings and not other.is_outranked:
                joined = other
            elif not (is_healthy or is_shared):
                other.evict()  # it holds the lock
            elif not is_healthy:
                del _stores[other]
            elif is_shared and _outranks(store, other.store):
                other.is_outranked = True
        if joined is None:
            copy = _copy(store)
            joined = OpenStore(copy, new_runner(copy, path))
            _stores[joined] = None
        handle = new_handle(joined.runner, joined)
        joined.handles.add(handle)
        joined.unclosed += 1
        return handle


def close_unreferenced() -> None:
    """Not done in a finalizer, because the collector may run in one of the store's own threads."""
    for store in _stores.copy():
        if store.process == os.getpid() and store.is_unused:
            with _mutex(store.path):
                if store.is_unused:
                    store.evict()


def needs_node_process(data_dir: str) -> bool:
    """For an `open` without settings: whether a node in this process would lock an application out."""
    from neumann.env.child import is_frozen  # A sync client on Windows cannot load that module.

    if local.socket_address(data_dir) or local.will_restart(data_dir):
        return True
    runs_here = any(not isinstance(one.store, Client) for one in _open_in(os.path.realpath(data_dir)))
    return local.was_shared(data_dir) and not runs_here and not is_frozen()


def file_ids(data_dir: str) -> list[tuple[int, int]]:
    """The devices and inodes of a data directory and its log, as far as they can be looked up."""
    ids = []
    with suppress(OSError):
        for path in (data_dir, Paths(data_dir).wal):
            stat = os.stat(path)
            ids.append((stat.st_dev, stat.st_ino))
    return ids


def _open_in(path: str) -> list[OpenStore]:
    """Return the stores of this process in the directory with this real path."""
    return [store for store in _stores.copy() if store.process == os.getpid() and store.path == path]


def _copy(store: EmbeddedStore | SharedStore) -> EmbeddedStore | SharedStore:
    if isinstance(store, Client):
        return type(store)(store.transport.options)
    config = store.transport.config
    return type(store)(config.node.data_dir, config, store.transport.limit_s)


def _settings(store: EmbeddedStore | SharedStore) -> object:
    """Return the credentials and the arguments of `open`, except for the path."""
    config = store.transport.config
    config = replace(config, node=replace(config.node, data_dir=""))
    if isinstance(store, Client):
        return store.transport.options._replace(config=config), store.transport.claim.environment
    return config, store.transport.limit_s


def _outranks(new: EmbeddedStore | SharedStore, old: Any) -> bool:
    """Whether `new` replaces the node process. To win again, a later `open` like `old` must attach anew."""
    return isinstance(new, Client) and new.transport.options.settings not in (
        {},
        old.transport.options.settings,
    )


def _mutex(path: str) -> threading.RLock:
    """Each process has its own: at a fork, another thread may hold the parent's."""
    with _guards.setdefault(os.getpid(), threading.RLock()):
        return _mutexes.setdefault((os.getpid(), path), threading.RLock())


def _close_in_process_stores() -> None:
    with ExitStack() as closing:
        for store in _stores.copy():
            if not isinstance(store.store, Client):
                closing.callback(exit_errors.attempt, store.path, store.close)


at_exit.register(_close_in_process_stores)
