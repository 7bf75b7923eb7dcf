"""The listing that a large repository caches: a helper job stores it, and listings.py serves it."""

import hashlib
from typing import Any

from neumann import __version__
from neumann.backup.files.access import open_repository
from neumann.backup.files.records import BACKUP, CHECK, COPY, LISTING, PIN
from neumann.backup.files.repository import RECORDS, RepositoryFiles
from neumann.backup.retention import limits
from neumann.backup.retention.policy import Keep
from neumann.config import BackupConfig
from neumann.env.interfaces import Env
from neumann.format import names

LARGE_FILES = 100
"""The listing of a repository with more log files is worth storing."""


def read_listing(env: Env, config: BackupConfig, timeline: str) -> tuple[dict[str, Any], int] | None:
    """Read the cached listing and its time. This blocks.

    Returns None if there is none, or if anything but the log has changed since.
    """
    repository = open_repository(env, config.repo, config.encryption_key_file)
    record = repository.get(LISTING)
    if not record:
        return None

    keep = limits.for_leader_listing(repository, config)
    is_valid = record["version"] == listing_version(repository, keep, timeline)
    return (record["listing"], record["listed_ns"]) if is_valid else None


def listing_version(repository: RepositoryFiles, keep: Keep, timeline: str) -> str:
    """Return a digest of the state that a cached listing depends on, apart from the log."""
    records = [repository.backend.list(f"{RECORDS}/{kind}") for kind in (BACKUP, CHECK, COPY, PIN)]
    # Another release may list other fields.
    state = __version__, keep, timeline, [*repository.backend.list(names.SNAPSHOTS)], records
    return hashlib.sha256(repr(state).encode()).hexdigest()
