"""The status and cluster-status commands, which print the leader's verdict: SAFE, DEGRADED or DOWN.

Both request /admin/status, and with --wait poll it until the cluster reaches a goal. If the cluster uses an
archive_command, they also check the repository themselves, which may turn SAFE into DEGRADED.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from datetime import datetime
from itertools import groupby
from typing import TYPE_CHECKING, TypedDict, cast

import click

from neumann.cli import output
from neumann.cli.call import Call, subcommand
from neumann.cli.cluster import position
from neumann.cli.http_client import is_gateway_error
from neumann.errors import BadInput, NeumannError, Unavailable
from neumann.format.status import (
    COPY_STEP,
    CopyStatus,
    DamageStatus,
    Problem,
    ProtectionStatus,
    StepResult,
    as_reply,
    assess,
)
from neumann.format.status_view import MemberPart, StatusView
from neumann.format.times import time_text

if TYPE_CHECKING:
    from neumann.format.status_replies import StatusReply, WindowJson

_POLL_S, _REPOSITORY_POLL_S = 0.2, 2.0
_REPOSITORY_STEP = "repository"
_READ_TIMEOUT_S = 5.0
_EXPIRES_SOON_S = 30 * 86_400
_NO_PROTECTION = "none; set [backup] protect or [wal] archive_command"
_EMPTY_SNAPSHOT = "0-0"
_EXIT_CODES = {"SAFE": 0, "DEGRADED": 1, "DOWN": 8}
_wait_option = click.option(
    "--wait", "wait_s", type=click.FloatRange(0), default=0.0, metavar="S", help="Seconds to wait."
)


@subcommand("status")
@_wait_option
def status(call: Call, wait_s: float) -> None:
    """Show the verdict, the members and the backups. Exits 0 for SAFE, 1 for DEGRADED, 8 for DOWN.

    With --wait it waits for SAFE, and exits 8 on timeout. It does not wait for an off-site copy: if only that
    is overdue, it prints DEGRADED and exits 0.
    """
    _wait_and_report(call, wait_s, "healthy", _summary_text)


@subcommand("cluster-status")
@_wait_option
@click.option("--for", "goal", default="healthy", metavar="leader|healthy|voters=N", help="What to wait for.")
def cluster_status(call: Call, wait_s: float, goal: str) -> None:
    """Print the verdict as the first word, then details. Exits 0 for SAFE, 1 for DEGRADED, 8 for DOWN.

    With [backup] repo but without protect, it also reads that repository. If a restore from there would lack
    archived log, the cluster is DEGRADED.

    With --wait it exits 8 on timeout. With --for leader or voters=N, success is 0 even if the cluster is
    DEGRADED. Like status, it does not wait for an off-site copy.
    """
    _wait_and_report(call, wait_s, goal, _status_text)


def _wait_and_report(call: Call, wait_s: float, goal: str, text_of: Callable[[StatusView], str]) -> None:
    """Print the first status that reaches the goal, or the last one after `wait_s`, and exit."""
    meets_goal, deadline = _parse_goal(goal), time.monotonic() + wait_s
    while True:
        is_last, pause_s = time.monotonic() >= deadline, _POLL_S
        try:
            reply = _request_status(call)
        except Unavailable:
            if time.monotonic() >= deadline:
                raise
        else:
            if is_last or meets_goal(StatusView.from_json(reply)):
                _check_repo(call, reply)  # may turn SAFE into DEGRADED
                report = StatusView.from_json(reply)
                if is_last or meets_goal(report):
                    break
                pause_s = _REPOSITORY_POLL_S
        time.sleep(max(0.0, min(pause_s, deadline - time.monotonic())))
    call.show(reply, lambda: text_of(report))
    if wait_s and not meets_goal(report):
        raise Unavailable(f"the cluster has not reached {goal!r} after {wait_s:g} s")
    if not wait_s:
        click.get_current_context().exit(_EXIT_CODES[report.verdict])


def _request_status(call: Call) -> StatusReply:
    """Return the node's status as JSON. Raises Unavailable if no node responds, also behind a proxy."""
    try:
        return cast("StatusReply", call.node.get("/admin/status").body)
    except NeumannError as error:
        if not is_gateway_error(error):
            raise
        raise Unavailable(
            error.message,
            remedy="is neumann running behind that proxy? To see why a node does not serve, "
            "give its own address with --admin",
            detail=error.detail,
        ) from error


def _parse_goal(goal: str) -> Callable[[StatusView], bool]:
    """Parse the value of --for into a function that tells whether a status has reached that goal."""
    if goal == "leader":
        return lambda report: report.is_serving  # The leader of a fenced cluster does not count.
    if goal == "healthy":
        return _is_healthy

    name, _, number = goal.partition("=")
    if name != "voters" or not number.isdecimal():
        raise BadInput(f"invalid --for {goal!r}", remedy="use leader, healthy or voters=3")
    return lambda report: (
        report.is_serving and sum(member.role != "learner" for member in report.members) == int(number)
    )


def _is_healthy(report: StatusView) -> bool:
    """Return whether the cluster is SAFE, or its only problem is the off-site copy."""
    return report.verdict == "SAFE" or {problem.step for problem in report.problems} == {COPY_STEP}


class _RepositoryCheck(TypedDict, total=False):
    """What the command has found in the repository. An error with a `remedy` makes the cluster DEGRADED."""

    is_good: bool
    windows: list[WindowJson]
    error: str
    remedy: str


def _check_repo(call: Call, reply: StatusReply) -> None:
    """Check [backup] repo on the leader's behalf, and add the result to `reply` in place.

    The leader cannot do this itself, because it does not know where an archive_command writes.
    """
    report = StatusView.from_json(reply)
    repo, leader = call.config.backup.repo if call.config else "", report.leader
    # Skip the check if there is nothing to compare, or if the reply already describes the repository.
    if not repo or leader is None or leader.repository is not None or leader.recoverable_age_s is None:
        return

    # A daemon thread can be abandoned, so a repository that hangs does not block the command.
    results: list[_RepositoryCheck] = []
    reading = threading.Thread(target=lambda: results.append(_read_repo(call, report)), daemon=True)
    reading.start()
    reading.join(_READ_TIMEOUT_S)
    result: _RepositoryCheck = (
        results[0]
        if results
        else {"error": f"not read within {_READ_TIMEOUT_S:g} s; run neumann-admin wal-verify"}
    )

    reply["archive"]["repo"] = {
        "place": repo,
        "windows": result.get("windows", []),
        "is_good": result.get("is_good"),
        "error": result.get("error", ""),
    }
    if remedy := result.get("remedy"):
        problem = Problem(_REPOSITORY_STEP, result["error"], remedy)
        reply.update(as_reply(assess([*report.problems, problem], report.redundancy or "")))


def _read_repo(call: Call, report: StatusView) -> _RepositoryCheck:
    """Find the repository's restorable windows, and check that it has the log reported as archived."""
    from neumann.backup.restorable.coverage import archived_in, recoverable
    from neumann.backup.restorable.summary import window_json
    from neumann.cli.options import ArchiveOptions, find_source, open_backends

    try:
        with open_backends() as files:
            windows = recoverable(files, find_source(call, files, ArchiveOptions()), archived_in(report))
    except (Unavailable, OSError) as error:
        return {"error": f"cannot read the repository: {error}", "remedy": "run neumann-admin archive-check"}
    except NeumannError as error:
        return {
            "is_good": False,
            "error": error.message,
            "remedy": error.remedy or "run neumann-admin wal-verify",
        }
    return {"is_good": True, "windows": [window_json(window) for window in windows]}


def _summary_text(report: StatusView) -> str:
    """Return the output of `status`, in which each topic has a label."""
    return "\n".join(f"{label:<12}{output.one_line(text)}" for label, text in _summary_rows(report))


def _summary_rows(report: StatusView) -> Iterator[tuple[str, str]]:
    """Yield the label and the text of each line of `status`. A continuation line has an empty label."""
    summary = report.reason if report.verdict == "SAFE" else report.redundancy
    headline = f"{report.verdict}, {summary}" if summary else report.verdict
    yield "cluster:", f"{headline}, no archive" if _has_no_archive(report) else headline
    if report.verdict != "SAFE":
        yield "cause:", "; ".join(problem.cause for problem in report.problems) or report.reason

    for number, member in enumerate(report.members):
        yield "" if number else "members:", _member_line(member)
    if snapshot := _snapshot_text(report):
        yield "snapshot:", snapshot
    protection = _protection(report)
    if protection is not None:
        yield "protection:", f"{protection.repository}, {_restorable_text(protection)}"
        yield "backups:", _backups_text(protection)
        if protection.damage is not None:
            yield "damage:", _damage_text(protection.damage)
        if protection.copy is not None:
            yield "off-site:", _copy_text(protection.copy)
    elif restorable := _archive_text(report):
        yield "protection:", restorable

    yield from (("warning:", warning) for warning in _warnings(report))
    yield from (("note:", f"{note.cause}; {note.remedy}") for note in report.notes)
    for number, line in enumerate(_remedy_lines(report)):
        yield "" if number else "remedy:", line


def _remedy_lines(report: StatusView) -> Iterator[str]:
    """Yield one line for each step. The steps have no numbers, because some are alternatives."""
    if report.remedy and not report.remedy_steps:
        yield report.remedy
    for condition, steps in groupby(report.remedy_steps, key=lambda step: step.condition):
        if condition:
            yield f"{condition}:"
        indent = "  " if condition else ""
        yield from (indent + step.text for step in steps)


def _status_text(report: StatusView) -> str:
    """Return the output of `cluster-status`, whose first word is the verdict."""
    protection = _protection(report)
    restorable = (
        f"{protection.repository} is {_restorable_text(protection)}" if protection else _archive_text(report)
    )
    lines = [f"{report.verdict:<8} {report.reason}"]
    lines += [*_warnings(report), *map(_member_line, report.members)]
    if snapshot := _snapshot_text(report):
        lines.append(f"snapshot {snapshot}")

    if _has_no_archive(report):
        lines[0] += ", no archive"
        lines.append(f"archive  {restorable}")
    elif restorable:
        lines[0] += f"; if all are lost: {restorable}"
    lines += [f"archive  {line}" for line in _archive_lines(report)]

    if protection:
        lines.append(f"backups  {_backups_text(protection)}")
        if protection.damage is not None:
            lines.append(f"damage   {_damage_text(protection.damage)}")
        if protection.copy is not None:
            lines.append(f"off-site {_copy_text(protection.copy)}")

    lines += [f"note     {note.cause}; {note.remedy}" for note in report.notes]
    if report.remedy:
        lines.append(f"remedy: {report.remedy}")
    return "\n".join(map(output.one_line, lines))


def _archive_lines(report: StatusView) -> Iterator[str]:
    """Yield the progress of log archiving, and its last failure."""
    cluster, leader = report.cluster, report.leader
    if cluster is not None and cluster.is_archiving:
        through = f"through {output.count(cluster.archived_index)}"
        if leader is None:
            yield f"{through}, lag unknown"
        else:
            last = f", last {leader.last_file} at {leader.last_success}" if leader.last_file else ""
            yield f"{through}, {leader.backlog_segments} files waiting, lag {leader.lag_s:.0f} s{last}"
    if leader is not None and leader.last_error:
        yield f"last failure at {leader.last_failure}: {leader.last_error}"


def _protection(report: StatusView) -> ProtectionStatus | None:
    return report.leader.protection if report.leader is not None else None


def _has_no_archive(report: StatusView) -> bool:
    """Return whether no archive is configured, which only the leader knows.

    An archive that is configured, but has not started yet, is not missing.
    """
    return _protection(report) is None and _archive_text(report) == _NO_PROTECTION


def _snapshot_text(report: StatusView) -> str:
    """Describe the published snapshot. Returns "" if the node does not report it, as 0.9.0 does not."""
    if report.cluster is None or not report.cluster.reports_snapshot:
        return ""
    if (snapshot := report.cluster.snapshot) is None:
        return "none is published yet"
    what = f"{snapshot.id}, the empty first state" if snapshot.id == _EMPTY_SNAPSHOT else snapshot.id
    return f"{what}, published {output.duration(snapshot.age_s)} ago on the node's own disk"


def _restorable_text(protection: ProtectionStatus) -> str:
    """Describe up to when the repository of `protect` can be restored."""
    if protection.window is None:
        return "not restorable" if protection.broken else "not known to be restorable"
    return f"restorable up to {f'{output.duration(protection.lag_s)} ago' if protection.lag_s else 'now'}"


def _backups_text(protection: ProtectionStatus) -> str:
    """Describe the last backup, verification and drill. The first two may concern different backups."""
    taken, verified, drill = protection.last_backup, protection.last_verification, protection.last_drill
    if verified is None or (taken is not None and taken.backup == verified.backup):
        return f"taken {_step_age_text(taken)}, verified {_step_age_text(verified)}, drill {_step_age_text(drill)}"

    checks = f"verified {_step_age_text(verified)}; drill {_step_age_text(drill)}"
    if taken is None or taken.error:
        return f"taken {_step_age_text(taken)}; {verified.backup} {checks}"

    newest = f"newest ({taken.backup}) taken {_step_age_text(taken)}"
    # Only the last checks are reported. If one is newer than the backup, an earlier one may have verified it.
    if all(check is None or check.time_ns < taken.time_ns for check in (verified, drill)):
        newest += ", not verified yet"
    return f"{newest}; another ({verified.backup}) {checks}"


def _step_age_text(result: StepResult | None) -> str:
    if result is None:
        return "never"
    age = _age_text(result.time_ns)
    return f"FAILED {age} ago" if result.error else f"{age} ago"


def _damage_text(damage: DamageStatus) -> str:
    corrupt = "1 backup is corrupt" if damage.backups == 1 else f"{damage.backups:,} backups are corrupt"
    if not damage.last_time_ns:
        return f"{corrupt}; none of the restorable window is lost"

    lost = (
        f"{output.duration(damage.lost_s)} of the restorable window" if damage.lost_s else "each one's state"
    )
    first, last = time_text(damage.first_time_ns, 0), time_text(damage.last_time_ns, 0)
    return f"{corrupt}; {lost} is lost, between {first} and {last}"


def _copy_text(copy: CopyStatus) -> str:
    if not copy.time_ns:
        return f"no successful copy is known; one is expected every {output.duration(copy.every_s)}"
    data = f"{_age_text(copy.data_time_ns)} old" if copy.data_time_ns else "of unknown age"
    return f"{copy.target}, copied {_age_text(copy.time_ns)} ago, newest data {data}"


def _age_text(time_ns: int) -> str:
    return output.duration(max(0.0, time.time() - time_ns / 1e9))


def _archive_text(report: StatusView) -> str:
    """Describe what a cluster without `protect` could restore if all nodes were lost.

    Returns "" if the node knows no leader, or if the repository's error is already listed as a problem.
    """
    cluster, leader = report.cluster, report.leader
    if cluster is None or leader is None:
        return ""

    if leader.recoverable_age_s is None or not cluster.is_archiving:
        # A leader with `protect` reports trouble until its protection has started.
        is_configured = cluster.is_archiving or leader.archive_command or leader.archive_trouble
        if not is_configured:
            return _NO_PROTECTION
        number, _, _ = cluster.timeline.partition("-")
        if number == "1":
            return "nothing is archived yet"
        return f"timeline {number} has archived no log yet; neumann-admin wal-list shows any earlier log"

    age, repo = output.duration(max(0.0, leader.recoverable_age_s)), leader.repository
    if repo is None:
        return f"archived up to {age} ago, not checked: [backup] repo is not set"
    if repo.restorable_until is not None:
        return f"{repo.location} is restorable up to {repo.restorable_until} ({age} ago)"
    is_shown = any(problem.step == _REPOSITORY_STEP for problem in report.problems)
    return "" if is_shown else f"{repo.location}: {repo.error}"


def _warnings(report: StatusView) -> Iterator[str]:
    """Yield warnings about paused writes, and about a certificate that expires soon or has expired."""
    if report.cluster is not None and (pause := report.cluster.pause) is not None:
        yield f"writes are paused until {pause.until} by {pause.owner}: {pause.reason}"

    if expires := report.certificate_expires:
        left_s = datetime.fromisoformat(expires).timestamp() - time.time()
        if left_s < _EXPIRES_SOON_S:
            what = f"{'ends' if left_s > 0 else 'has ended'} at {expires}"
            yield f"the certificate chain of this node {what}: renew it, then neumann-admin reload"


def _member_line(member: MemberPart) -> str:
    disk = f"disk {output.size(member.free_bytes)} free" if member.free_bytes is not None else ""
    return f"{member.node_id:<8} {member.role:<8} {position(member):<28} {disk}".rstrip()
