"""Advice and warnings about which repository belongs to the store in --data-dir.

They are for a store that does not report its repository, usually because it is stopped. Its data directory
may still record where it last uploaded, and which cluster it belongs to.
"""

from __future__ import annotations

from neumann.backends.base import Backend
from neumann.backup.archive.ownership import read_owners
from neumann.backup.data_directory.adopt import read_identity
from neumann.cli import output
from neumann.embedded.protection_note import last_repository
from neumann.env.disk import RealDisk
from neumann.errors import BadInput, NeumannError
from neumann.format.names import WAL, Paths
from neumann.remedy import shell_word

_NAMES_LISTED = 10
"""Any readable file of the log names its cluster, so a few are enough."""


def error_with_suggestion(root: str) -> BadInput | None:
    """Return the error for a command without a repository, or None if the directory records none either."""
    suggestion = _suggest_recorded(root)
    return BadInput("no repository is named", remedy=suggestion) if suggestion else None


def warn_of_other_cluster(root: str, configured: Backend) -> None:
    """Print a warning if the configured repository belongs to another cluster than the store in `root`."""
    repository = f"the configured repository {configured.location}"
    try:
        cluster_id = read_identity(RealDisk(), Paths(root)).cluster_id
        owner = next(read_owners(configured, WAL, _NAMES_LISTED), None)
    except FileNotFoundError:  # There is no store or no log to compare.
        return
    except (OSError, NeumannError) as error:
        output.remark(f"warning: could not check that {repository} is that of the store in {root}: {error}")
        return

    if owner is not None and owner != cluster_id:
        remedy = _suggest_recorded(root) or "name the repository of that store with --repo"
        output.remark(
            f"warning: using {repository}, which belongs to cluster {owner.hex()}, "
            f"although {root} holds cluster {cluster_id.hex()}; {remedy}"
        )


def _suggest_recorded(root: str) -> str:
    """Return the advice to name the repository of the store's last upload, or "" if that is unknown.

    No command opens that repository unasked, because `expire --data-dir COPY` would reach the original's.
    """
    if not (location := last_repository(RealDisk(), root)):
        return ""
    return (
        f"the store in {root} last uploaded to {location}; unless it is a copy of another store, "
        f"add --repo {shell_word(location)}, and --encryption-key-file if it has a key"
    )
