"""Keeps a store without other members from starting on an outdated data directory.

An embedded store (embedded/lifecycle.py) and a server (cli/server.py) both call this before their node
starts. It runs the comparison of leftover.py against a deadline, and decides what follows from a doubt:

- With `restore_if_missing`, only a directory that is shown to be current starts.
- With `protect` alone, only a directory that is shown to be outdated is refused. So an operator can always
  start a store during an outage of its repository, or to resolve a conflict.

A member of a cluster is not compared, because its peers know whether it is current.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol, TypeVar

from neumann.backup.directory_verdict import DirectoryVerdict
from neumann.config import Config
from neumann.env.interfaces import Env, IoThread
from neumann.env.io_thread import RealIoThread
from neumann.env.loggers import get_logger
from neumann.env.place import Place, place_of
from neumann.errors import ArchiveGap, NeumannError, RefusedByState, Unavailable
from neumann.node.lifecycle import leftover
from neumann.runtime import file_env

log = get_logger(__name__)
_T = TypeVar("_T")

GLANCE_S = 5.0
"""How long a repository that fails or does not respond delays a start without `restore_if_missing`."""
_DEADLINE_POLL_S = 0.25


class Files(Protocol):
    """How a start works on files before its node runs."""

    def file_env(self) -> Env:
        """Return a new Env for work on files, with its own connections to the repository."""

    def io_thread(self, name: str) -> IoThread:
        """Return a new thread for such work."""

    def place(self, data_dir: str) -> Place:
        """Return where this existing data directory is."""


class RealFiles:
    """Implements `Files` with the real disk and real threads."""

    def file_env(self) -> Env:
        return file_env()

    def io_thread(self, name: str) -> IoThread:
        return RealIoThread(name)

    def place(self, data_dir: str) -> Place:
        return place_of(data_dir)


async def refuse_outdated(files: Files, config: Config) -> bool:
    """Raise unless the directory may start as it is. This is for a start that replaces nothing.

    Returns False if it starts although the repository could not be read.
    """
    if not config.backup.protect or config.node.others:
        return True

    is_strict = config.backup.restore_if_missing
    limit_s = leftover.COMPARE_S if is_strict else GLANCE_S
    try:
        verdict = await compare(files, config, files.file_env(), limit_s)
    except (ArchiveGap, RefusedByState):  # Both show that the directory has missed a later run.
        raise
    except NeumannError as error:
        # A placeholder has nothing to serve, so it counts as a new store, which needs its repository.
        if is_strict or await in_thread(files, partial(leftover.is_placeholder, config=config)):
            raise
        # The running node reports the outage or the conflict, with its remedy.
        log.warning("%s; it starts as it is", error.message)
        return not isinstance(error, Unavailable)

    if verdict is not DirectoryVerdict.KEPT:
        is_embedded = bool(config.node_flags.socket_dir)  # A server never replaces its directory.
        raise leftover.outdated(config, verdict, may_be_replaced=is_embedded)
    return True


async def compare(files: Files, config: Config, env: Env, limit_s: float) -> DirectoryVerdict:
    """Run `leftover.compare`, and raise Unavailable if the repository is silent for `limit_s`."""
    deadline = leftover.Deadline(env.clock, limit_s)
    work = partial(leftover.compare, config=config, deadline=deadline)
    comparison = asyncio.ensure_future(in_thread(files, work, env))

    # Poll, because the comparison's threads can move the deadline.
    try:
        while not deadline.has_passed:
            await asyncio.wait([comparison], timeout=_DEADLINE_POLL_S)
            if comparison.done():
                return comparison.result()
    finally:
        comparison.cancel()

    cause = f"no response for {limit_s:g} s"
    raise await in_thread(files, partial(leftover.uncompared, config=config, cause=cause))


async def in_thread(files: Files, work: Callable[[Env], _T], env: Env | None = None) -> _T:
    """Run blocking work on files in a thread, with `env` or a new Env.

    Each call has its own thread, because that of a cancelled call may still be blocked.
    """
    thread = files.io_thread("leftover")
    try:
        result: _T = await thread.run(partial(work, env or files.file_env()))
    except Exception:  # The work has ended, which it has not after a cancellation.
        thread.close()
        raise
    thread.close()
    return result


async def unless_stopped(stop: asyncio.Event, work: Awaitable[_T]) -> _T | None:
    """Return the result of `work`. If `stop` is set first, cancel the work and return None."""
    working = asyncio.ensure_future(work)
    stopping = asyncio.ensure_future(stop.wait())
    await asyncio.wait([working, stopping], return_when=asyncio.FIRST_COMPLETED)
    stopping.cancel()
    return None if working.cancel() else working.result()
