"""`restore --make-latest`: records a restore in its repository, without starting a node.

Ordinarily the restored node uploads its history file when it starts. An application without a volume never
starts on that directory, so its next restore of `latest` would not know of the new timeline.
"""

from __future__ import annotations

from neumann.backup.archive.push import push_bytes
from neumann.backup.files.repository import RepositoryFiles
from neumann.backup.restore.destination import RestorePlan
from neumann.backup.restore.plan import check_repository_alone
from neumann.env.interfaces import Disk
from neumann.errors import BadInput
from neumann.format import history as history_format
from neumann.format import names
from neumann.storage.store.manifests import load_newest


def require_repeatable(plan: RestorePlan) -> None:
    """Refuse a plan whose state the next start could not restore from the repository."""
    request = plan.request
    has_other_source = request.wal_dir or request.snapshot_dir or request.include_tail
    if has_other_source or plan.catalog.is_empty or plan.destination.as_new_cluster:
        raise BadInput(
            "--make-latest needs a restore of the same cluster, whose only source is a repository with a log",
            remedy="leave it out, and start a node on the restored directory",
        )
    check_repository_alone(plan)


def upload_history(disk: Disk, root: str, repository: RepositoryFiles) -> None:
    """Make `latest` mean the timeline of this restored directory. It can be repeated."""
    manifest = load_newest(disk, names.Paths(root).store)
    assert manifest is not None, "the restore has written or checked it"
    name = names.history_name(manifest.history.timeline)
    push_bytes(name, history_format.encode(manifest.history), repository.folder(names.WAL))
