"""The restore that `restore_if_missing` runs, for an embedded store and for a cluster alike."""

from __future__ import annotations

from dataclasses import replace

from neumann.backends.location import resolve
from neumann.backup.archive.targets import LATEST
from neumann.backup.files.access import opened_in
from neumann.backup.planning import planned
from neumann.backup.restore.execute import execute_automatic
from neumann.backup.restore.plan import Request
from neumann.config import Config
from neumann.env.interfaces import Env
from neumann.errors import BeyondArchive, NotFound, WrongHistory
from neumann.remedy import admin_command, repository_options


def restore_latest(env: Env, config: Config, to: str = "") -> list[str]:
    """Restore `latest` from `[backup] protect` into the data directory, or into `to`. Returns what an
    operator should know. Blocks, and closes the connections of `env`."""
    location, key_file = resolve(config.backup.protect), config.backup.encryption_key_file
    # The snapshots of an outdated directory would add its own timeline to the candidates for `latest`.
    request = Request.of(LATEST, config, to=to, repository_alone=True, is_automatic=True)
    request = replace(request, protect="")  # no advice on staging copies
    try:
        with opened_in(env, location, key_file) as repository, planned(env, request, repository) as plan:
            executed = execute_automatic(env, plan)
    except WrongHistory as error:
        if "retire" in error.detail:
            error.remedy = f"two instances have written to this repository; {error.remedy}"
        raise
    except (NotFound, BeyondArchive) as error:  # without an unused claim, the repository has lost its files
        error.remedy = _lost_files_remedy(config, repository_options(location, key_file))
        raise
    return [f"restored up to index {executed.path.cut.index}", *executed.notes]


def _lost_files_remedy(config: Config, options: list[str]) -> str:
    """The ways forward, from the one that loses nothing to the one that loses most."""
    node = config.node
    target = "--data-dir", node.data_dir, "--node-id", node.id, "--until-name", "BACKUP"
    return (
        "mount the repository, or bring its files back; or choose a backup from "
        f"{admin_command('backup-list', *options)}; then restore it, which loses the writes after it: "
        f"{admin_command('restore', *options, *target)}; or, to start an empty store without any rows, "
        "set protect to another location"
    )
