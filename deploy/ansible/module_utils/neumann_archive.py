"""The checks of the backups that the Ansible module neumann_backups runs after a rollout.

They cover what the verdict SAFE does not show: that a follower can read the repository, and that
archive_command finishes. Each raises CheckFailed with a message for the operator.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from subprocess import CompletedProcess
from typing import Any

Admin = Callable[..., CompletedProcess[str]]
"""Runs neumann-admin with these arguments."""

_EXIT_GAP = 4
_EXIT_REFUSED = 9
_TIMEOUT_S_MAX = 3600  # neumann-admin accepts no more.


class CheckFailed(Exception):
    """A check has found a problem. `code` is the exit code of the command that showed it."""

    def __init__(self, message: str, code: int) -> None:
        super().__init__(message)
        self.code = code


def leader_status(admin: Admin, seconds: int) -> dict[str, Any]:
    """Wait up to `seconds` for a leader, and return the cluster's status."""
    result = admin("cluster-status", "--format", "json", "--for", "leader", "--wait", str(seconds))
    if result.returncode != 0:
        raise _failure("cannot check the backups without the leader's status", result)
    return json.loads(result.stdout)


def read_repository(admin: Admin, repository: str, cluster_id: str) -> None:
    """Raise CheckFailed unless a listing of the repository shows files of this cluster."""
    # The listing decides, and not the exit code: an old gap or a corrupt backup is not this node's fault.
    result = admin("backup-list", "--repo", repository, "--format", "json")

    problem = f"the backups would stop if this node became the leader, because {repository}"
    if not result.stdout:
        raise _failure(f"{problem} is not readable for its service", result)
    if cluster_id not in json.loads(result.stdout)["clusters"]:
        raise CheckFailed(
            f"{problem} has no files of this cluster here; check its name, and what is mounted there",
            result.returncode,
        )


def flush(admin: Admin, status: dict[str, Any], seconds: int) -> None:
    """Wait until the archive has all entries that were committed at the time of `status`.

    A backlog may take any time. Raises CheckFailed if the archived index does not advance for `seconds`.
    """
    commit_index = status["commit_index"]
    archived_index = status["archive"]["through"]
    deadline = time.monotonic() + seconds

    while archived_index <= commit_index:
        result = admin("archive-flush", "--timeout", str(min(seconds, _TIMEOUT_S_MAX)))
        # After a gap the index has advanced too. A held clone refuses, as does a leader without a command.
        if result.returncode in (0, _EXIT_GAP, _EXIT_REFUSED):
            return

        status = leader_status(admin, seconds)
        if status["archive"]["through"] > archived_index:
            archived_index = status["archive"]["through"]
            deadline = time.monotonic() + seconds
        elif time.monotonic() >= deadline:
            raise _failure(
                f"the archive has not advanced for {seconds} s; try archive_command as the user neumann on "
                f"{status['leader']}, or raise neumann_wait_s if one file takes longer",
                result,
            )
        else:
            time.sleep(1)  # An election has ended the request early.


def _failure(problem: str, result: CompletedProcess[str]) -> CheckFailed:
    """Return a CheckFailed that states the problem, with the command's error in parentheses."""
    cause = result.stderr.strip() or f"exit code {result.returncode}"
    last_line = cause.splitlines()[-1]
    if last_line.startswith("{"):  # With --format json, errors are JSON too.
        error = json.loads(last_line)
        cause = "; ".join(filter(None, (error["error"], error.get("remedy"))))
    return CheckFailed(f"{problem} ({cause})", result.returncode)
