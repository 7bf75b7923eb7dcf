"""Which calls of `neumann.sync.open` share one open store: those with the same directory and settings."""

from __future__ import annotations

import atexit
import logging
import os
import threading
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any
from weakref import WeakSet, WeakValueDictionary

from neumann.client import Client
from neumann.env import local
from neumann.env.child import is_frozen
from neumann.errors import NeumannError
from neumann.format.names import Paths

if TYPE_CHECKING:
    from collections.abc import Callable

    from neumann.embedded.in_process import EmbeddedStore
    from neumann.embedded.shared import SharedStore

log = logging.getLogger(__name__)
_stores: dict[OpenStore, None] = {}
"""A forked child keeps those of its parent, because it must not delete their event loops."""
_mutexes: WeakValueDictionary[tuple[int, str], threading.RLock] = WeakValueDictionary()
_guards: dict[int, threading.RLock] = {}


class OpenStore:
    """A store and its handles. `blocking` is its neumann.sync.Store, which opens at its first call."""

    def __init__(self, store: EmbeddedStore | SharedStore, blocking: Any) -> None:
        self.store, self.blocking = store, blocking
        self.directory, self.settings = _identify(store)
        self.files: list[tuple[int, int]] | None = None
        self.handles: WeakSet[object] = WeakSet()
        self.unclosed = 0
        self.error: NeumannError | None = None

    @property
    def is_unused(self) -> bool:
        """A shared store stays open without references, because it may serve peers or a port."""
        return not (self.unclosed if isinstance(self.store, Client) else self.handles)

    @property
    def is_healthy(self) -> bool:
        if isinstance(self.store, Client):
            has_failed = (attachment := self.store._attachment) is not None and attachment.failure is not None
        else:
            has_failed = self.store._has_failed
        is_in_place = self.files in (None, file_ids(self.directory[1]))
        return is_in_place and not (has_failed or self.blocking._is_closed)

    def leave(self, handle: object) -> None:
        """The last handle closes the store. A new `open` waits for that, or it would find it in use."""
        with _mutex(self.directory[1]):
            if handle in self.handles:
                self.handles.discard(handle)
                self.unclosed -= 1
                if self.error is not None:
                    raise self.error
                if self.is_unused:
                    self.close()

    def close(self) -> None:
        if self.directory[0] == os.getpid():
            _stores.pop(self, None)
        self.blocking.close()

    def evict(self) -> None:
        """Close it for another `open`. An error belongs to its own handles, and not to that caller."""
        try:
            self.close()
        except NeumannError as error:
            log.error("closing the earlier store of %s failed: %s", self.directory[1], error)
            self.error = error


def join(handle: object, store: EmbeddedStore | SharedStore, wrap: Callable[[Any], Any]) -> OpenStore:
    """The open store for a new handle. If there is none, it is a copy of `store`, which stays unopened."""
    directory, settings = _identify(store)
    with _mutex(directory[1]):
        joined = None
        for other in [other for other in _stores.copy() if other.directory == directory]:
            is_shared, is_healthy = isinstance(other.store, Client), other.is_healthy
            if is_healthy and other.settings == settings:
                joined = other
            elif not (is_healthy or is_shared):
                other.evict()  # it holds the lock
            elif not is_healthy or (is_shared and _outranks(store, other.store)):
                del _stores[other]
        if joined is None:
            copy: EmbeddedStore | SharedStore
            if isinstance(store, Client):
                copy = type(store)(store._options)
            else:
                copy = type(store)(store._config.node.data_dir, store._config, store._limit_s)
            _stores[joined := OpenStore(copy, wrap(copy))] = None
        joined.handles.add(handle)
        joined.unclosed += 1
        return joined


def close_unreferenced() -> None:
    """Not done in a finalizer, because the collector may run in one of the store's own threads."""
    for store in _stores.copy():
        if store.directory[0] == os.getpid() and store.is_unused:
            with _mutex(store.directory[1]):
                if store.is_unused:
                    store.evict()


def needs_node_process(data_dir: str) -> bool:
    """For an `open` without settings: whether a node in this process would lock an application out."""
    if local.socket_address(data_dir) or local.will_restart(data_dir):
        return True
    directory = os.getpid(), os.path.realpath(data_dir)
    runs_here = any(
        one.directory == directory and not isinstance(one.store, Client) for one in _stores.copy()
    )
    return local.was_shared(data_dir) and not runs_here and not is_frozen()


def file_ids(data_dir: str) -> list[tuple[int, int]]:
    """The devices and inodes of a data directory and its log, as far as they can be looked up."""
    ids = []
    with suppress(OSError):
        for path in (data_dir, Paths(data_dir).wal):
            ids.append(((stat := os.stat(path)).st_dev, stat.st_ino))
    return ids


def _identify(store: EmbeddedStore | SharedStore) -> tuple[tuple[int, str], object]:
    """((process, real path), all other arguments of `open` and the credentials)."""
    config = store._options.config if isinstance(store, Client) else store._config
    others = (store._options[1:], store._claim.environment) if isinstance(store, Client) else store._limit_s
    settings = replace(config, node=replace(config.node, data_dir="")), others
    return (os.getpid(), os.path.realpath(config.node.data_dir)), settings


def _outranks(new: EmbeddedStore | SharedStore, old: Any) -> bool:
    """Whether `new` replaces the node process. To win again, a later `open` like `old` must attach anew."""
    return isinstance(new, Client) and new._options.settings not in ({}, old._options.settings)


def _mutex(path: str) -> threading.RLock:
    """Each process has its own: at a fork, another thread may hold the parent's."""
    with _guards.setdefault(os.getpid(), threading.RLock()):
        return _mutexes.setdefault((os.getpid(), path), threading.RLock())


@atexit.register
def _close_in_process_stores() -> None:
    with ExitStack() as closing:
        for store in _stores.copy():
            if not isinstance(store.store, Client):
                closing.callback(store.close)
