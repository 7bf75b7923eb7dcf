"""`latest` in a backups-only copy, where it means the newest backup."""

from __future__ import annotations

from neumann.backup.archive.catalog import Catalog
from neumann.backup.restorable.path import RecoveryPath
from neumann.errors import Corrupt, NotFound
from neumann.format import names
from neumann.format.times import time_text
from neumann.storage.snapshot.publish import list_published


def require_newest(catalog: Catalog, directory: str, path: RecoveryPath, *, is_timeline_named: bool) -> None:
    """Corrupt if the path avoids a newer backup in `directory` that cannot be used. Without a log, starting
    from an older one loses writes, so only an operator may choose that."""
    if not directory or not path.snapshot.directory:
        raise NotFound("this backups-only copy has no complete backup", remedy="run backup-copy again")
    for backup in list_published(catalog.disk, directory):
        if backup.index <= path.cut.index:
            continue
        if backup.manifest is None:
            is_meant = catalog.disk.exists(f"{backup.path}/{names.MANIFEST}")  # else its copy is unfinished
        elif is_timeline_named:
            is_meant = backup.manifest.history == path.cut.history
        else:
            is_meant = backup.manifest.history.timeline not in catalog.retired
        if is_meant:
            older = path.snapshot.manifest.snapshot_id
            raise Corrupt(
                f"the newest backup, {backup.path}, cannot be used: {backup.corruption or 'it is corrupt'}",
                remedy=f"copy it again, or restore an older one: --until-name {older}",
            )


def describe(path: RecoveryPath) -> str:
    """The note for the operator."""
    manifest = path.snapshot.manifest
    return (
        f"this is a backups-only copy: `latest` is backup {manifest.snapshot_id} of "
        f"{time_text(manifest.time_ns, 0)}, and later writes are not restored"
    )
