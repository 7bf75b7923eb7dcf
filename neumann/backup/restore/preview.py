"""What would refuse a restore whose dry run has found a good plan.

A dry run only reports it, because scripts use the exit code to check the archive. It takes no lock and
queries no peer, because the cluster may still run.
"""

from __future__ import annotations

from neumann.backup.files.repository import RepositoryFiles
from neumann.backup.restore.destination import RestorePlan
from neumann.backup.restore.execute import check_directory, check_replaceable, earlier_result
from neumann.backup.restore.make_latest import history_to_upload
from neumann.env.interfaces import Env
from neumann.env.owner import check_writable
from neumann.errors import InUse, NeumannError, StorageFailed
from neumann.format.names import Paths


def foreseen_refusal(
    env: Env,
    plan: RestorePlan,
    *,
    outdated_peers: InUse | None = None,
    make_latest_in: RepositoryFiles | None = None,
) -> NeumannError | None:
    """The error with which the restore would end even with all nodes stopped, or None."""
    paths = Paths(plan.destination.root)
    try:
        check_directory(env.disk, paths, plan)
        check_writable(paths.root)
        if env.disk.exists(paths.journal):  # The restore first finishes that swap, which changes the state.
            return outdated_peers
        if (report := earlier_result(env, paths, plan)) is None:
            check_replaceable(env, paths, plan)
            return outdated_peers
        if make_latest_in is not None:
            history_to_upload(env.disk, report, make_latest_in)
    except NeumannError as error:
        return error
    except OSError as error:
        return StorageFailed(f"{error.filename or paths.root}: {error.strerror or error}")
    return None
