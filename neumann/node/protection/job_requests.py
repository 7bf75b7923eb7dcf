"""The node's side of the jobs in helper_jobs.py: declares them, builds their requests, and submits them.

A node does not import that module, and so starts without the code that takes and verifies backups.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from neumann.backends.base import Backend
from neumann.backup.files.access import backends_of, refuse_unsafe_link
from neumann.config import BackupConfig, Config
from neumann.config.by_name import encode_config
from neumann.env.interfaces import Env
from neumann.format.helper_messages import (
    CheckArchiveRequest,
    CheckArchiveResult,
    ExpireBackupsRequest,
    ExpireBackupsResult,
    HelperJob,
    ListBackupsRequest,
    ListBackupsResult,
    ListingParams,
    RepositoryRequest,
    TakeBackupRequest,
    TakeBackupResult,
    VerifyBackupRequest,
    VerifyBackupResult,
)

if TYPE_CHECKING:
    from neumann.node.node import Node

TAKE_BACKUP = HelperJob[TakeBackupRequest, TakeBackupResult]("take_backup")
VERIFY_BACKUP = HelperJob[VerifyBackupRequest, VerifyBackupResult]("verify_backup")
EXPIRE_BACKUPS = HelperJob[ExpireBackupsRequest, ExpireBackupsResult]("expire_backups")
LIST_BACKUPS = HelperJob[ListBackupsRequest, ListBackupsResult]("list_backups")
CHECK_ARCHIVE = HelperJob[CheckArchiveRequest, CheckArchiveResult]("check_archive")


async def submit[RequestT: Mapping[str, object], ResultT: Mapping[str, object]](
    env: Env, job: HelperJob[RequestT, ResultT], params: RequestT
) -> ResultT:
    """Run a job in a helper process, and return its result. Cancelling this kills the helper.

    A listing has a helper of its own, so it does not wait for a backup.
    """
    return await env.jobs.run(job, params, is_idle=True)


def repository_request(config: Config, location: str) -> RepositoryRequest:
    """Return the part of a request that lets the helper open the repository at `location`."""
    return {"config": encode_config(config), "location": location}


def open_backend(env: Env, config: BackupConfig, location: str) -> Backend:
    """Open the backend at `location` with the settings of [backup]. A directory need not exist."""
    refuse_unsafe_link(backends_of(env), location)
    return backends_of(env).repository(location, config.encryption_key_file)


def listing_params(node: Node) -> ListingParams:
    """Return the parameters of `list_backups` for this node's [backup] repo."""
    if node.replica is None:
        return {"cluster_id": b"", "timeline": "", "is_serving": False, "is_stored": False}

    config = node.config.backup
    is_serving, _, _ = node.serving()
    return {
        "cluster_id": node.replica.identity.cluster_id,
        "timeline": str(node.replica.identity.timeline),
        "is_serving": is_serving,
        "is_stored": is_serving and config.protect == config.repo,
    }
