"""`Store.backup`: copies a snapshot of the store into a repository, from a thread of the calling process."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from contextlib import ExitStack, suppress
from typing import Any

import neumann.upgrade_guard_legacy  # noqa: F401
from neumann.backends.location import resolve
from neumann.backup.admission import refuse_clear_text
from neumann.backup.files.access import opened
from neumann.backup.remote import RemoteCluster
from neumann.backup.take import BackupResult, take_backup
from neumann.env.owner import PathLike, absolute_path, path_text
from neumann.env.threads import Bridge
from neumann.errors import NeumannError, NotFound
from neumann.format.names import SNAPSHOTS
from neumann.format.status import StatusView
from neumann.progress import Progress

AdminCall = Callable[[str, Mapping[str, object]], Coroutine[Any, Any, Mapping[str, Any]]]
"""Runs an admin operation on the node, given its name and inputs, and returns the reply."""
_FIRST_UPLOAD_S = 10.0


async def back_up(
    operation: AdminCall,
    repository: PathLike,
    name: str,
    key_file: PathLike | None,
    progress: Progress | None,
) -> BackupResult:
    """Take a backup in a worker thread, which reaches the node through `operation`.

    `key_file` is the encryption key. It is None if there is none, and "" if the caller requested clear text.

    A cancelled backup leaves what a killed one does: files that the next backup reuses or removes.
    """
    location = resolve(path_text(repository))
    bridge = Bridge()  # Lets the worker thread run coroutines in this event loop.

    def call_node(operation_name: str, inputs: Mapping[str, object]) -> Mapping[str, Any]:
        return bridge.wait(lambda: operation(operation_name, inputs))

    cluster = RemoteCluster(call_node)

    def work() -> BackupResult:
        key_path = absolute_path(key_file) if key_file else ""
        with ExitStack() as stack:
            try:
                env, files = stack.enter_context(opened(location, key_path))
            except NotFound:
                # A new store creates its `protect` directory with its first upload, so wait for that.
                # If the directory is still missing afterwards, the second attempt reports it.
                with suppress(NeumannError):
                    if cluster.info().get("protect") == location:
                        call_node("archive_flush", {"timeout_s": _FIRST_UPLOAD_S})
                env, files = stack.enter_context(opened(location, key_path, may_be_new=True))

            if key_file is None:
                status = StatusView.from_json(call_node("status", {}))
                refuse_clear_text(files.files, files.backend, SNAPSHOTS, status)
            return take_backup(files, cluster, env.clock, name=name, progress=progress)

    return await bridge.run(work)
