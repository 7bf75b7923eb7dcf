"""Checks what SAFE does not show: that a follower reads the repository, and that archive_command finishes."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from subprocess import CompletedProcess
from typing import Any

Admin = Callable[..., CompletedProcess[str]]
"""Runs neumann-admin with these arguments."""

_GAP, _REFUSED = 4, 9
_TIMEOUT_S_MAX = 3600  # neumann-admin accepts no more.


class CheckFailed(Exception):
    """`code` is the exit code of the command that has shown the problem."""

    def __init__(self, message: str, code: int) -> None:
        super().__init__(message)
        self.code = code


def leader_status(admin: Admin, seconds: int) -> dict[str, Any]:
    result = admin("cluster-status", "--format", "json", "--for", "leader", "--wait", str(seconds))
    if result.returncode != 0:
        raise _failure("cannot check the backups without the leader's status", result)
    return json.loads(result.stdout)


def read_repository(admin: Admin, repository: str, cluster_id: str) -> None:
    """The listing decides, and not the exit code: an old gap or a corrupt backup is not this node's fault."""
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
    """Wait until the archive has what was committed at `status`. A backlog may take any time, as long as the
    archived index advances once in `seconds`."""
    goal, archived = status["commit_index"], status["archive"]["through"]
    deadline = time.monotonic() + seconds
    while archived <= goal:
        result = admin("archive-flush", "--timeout", str(min(seconds, _TIMEOUT_S_MAX)))
        # After a gap the index has advanced too. A held clone refuses, as does a leader without a command.
        if result.returncode in (0, _GAP, _REFUSED):
            return
        status = leader_status(admin, seconds)
        if status["archive"]["through"] > archived:
            archived, deadline = status["archive"]["through"], time.monotonic() + seconds
        elif time.monotonic() >= deadline:
            raise _failure(
                f"the archive has not advanced for {seconds} s; try archive_command as the user neumann on "
                f"{status['leader']}, or raise neumann_wait_s if one file takes longer",
                result,
            )
        else:
            time.sleep(1)  # An election has ended the request early.


def _failure(problem: str, result: CompletedProcess[str]) -> CheckFailed:
    cause = result.stderr.strip() or f"exit code {result.returncode}"
    if (last_line := cause.splitlines()[-1]).startswith("{"):  # With --format json, errors are JSON too.
        error = json.loads(last_line)
        cause = "; ".join(filter(None, (error["error"], error.get("remedy"))))
    return CheckFailed(f"{problem} ({cause})", result.returncode)
