"""`Store.backup`: copies a snapshot of the store into a repository, from a thread of the calling process."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from typing import Any

import neumann.upgrade_guard  # noqa: F401
from neumann.backends.location import resolve
from neumann.backup.access import opened
from neumann.backup.admission import refuse_clear_text
from neumann.backup.remote import RemoteCluster
from neumann.backup.take import BackupResult, take_backup
from neumann.env.owner import PathLike, absolute_path, path_text
from neumann.env.threads import Bridge
from neumann.format.names import SNAPSHOTS
from neumann.progress import Progress

AdminCall = Callable[[str, Mapping[str, object]], Coroutine[Any, Any, Mapping[str, Any]]]


async def back_up(
    operation: AdminCall,
    repository: PathLike,
    name: str,
    key_file: PathLike | None,
    progress: Progress | None,
) -> BackupResult:
    """A cancelled backup leaves what a killed one does: files that the next backup reuses or removes.
    `key_file` is None if there is none, and "" if the caller requested clear text."""
    location, bridge = resolve(path_text(repository)), Bridge()
    cluster = RemoteCluster(lambda name, inputs: bridge.wait(lambda: operation(name, inputs)))

    def work() -> BackupResult:
        with opened(location, absolute_path(key_file) if key_file else "") as (env, files):
            if key_file is None:
                status = bridge.wait(lambda: operation("status", {}))
                refuse_clear_text(files.files, files.backend, SNAPSHOTS, status)
            return take_backup(files, cluster, env.clock, name=name, progress=progress)

    return await bridge.run(work)
