"""Verbs on the cluster and its members, and on a node's configuration. Any node may be asked."""

from __future__ import annotations

import json
import os
import threading
import time
from datetime import datetime
from typing import Any
from urllib.parse import quote

import click

from neumann.backends.location import join, parse
from neumann.backends.router import Backends
from neumann.cli import output, settings
from neumann.cli.call import Call, verb
from neumann.cli.directories import place_name
from neumann.config import unknown_names
from neumann.env.disk import RealDisk
from neumann.errors import BadInput, NeumannError, Unavailable

_POLL_S = 0.2
_READ_TIMEOUT_S = 5.0
_PROOFS = {"read": "check of every byte", "restore": "restore", "drill": "drill"}
_EXPIRES_SOON_S = 30 * 86_400
_EXIT = {"SAFE": 0, "DEGRADED": 1, "DOWN": 8}


@verb("cluster-info")
@click.option("--output", "path", metavar="FILE", help="Write to FILE or HOST:PATH instead of the terminal.")
def cluster_info(call: Call, path: str | None) -> None:
    """Print ids, timeline history, members, snapshot, entries, rows and digest, always as JSON."""
    text = json.dumps(call.node.get("/admin/cluster").body, indent=2, ensure_ascii=False)
    if path is None:
        output.write(text)
    else:
        _write(path, text + "\n")


def _write(path: str, text: str) -> None:
    """Replace the file by this text, durably, as a whole."""
    places, path = Backends(RealDisk()), place_name(path)
    try:
        _, root, key = parse(path)
        places.backend(join(root, os.path.dirname(key))).write(os.path.basename(key), text.encode())
    except OSError as error:
        raise NeumannError(f"{path} can't be written: {error.strerror or error}") from error
    finally:
        places.close()


@verb("cluster-status")
@click.option(
    "--wait",
    "wait_s",
    type=click.FloatRange(0),
    default=0.0,
    metavar="S",
    help="How many seconds to wait for it.",
)
@click.option("--for", "goal", default="healthy", metavar="leader|healthy|voters=N", help="What to wait for.")
def cluster_status(call: Call, wait_s: float, goal: str) -> None:
    """Print how safe the cluster is, and its members. Exits 0 for SAFE, 1 for DEGRADED, 8 for DOWN.

    With [backup] repo in the configuration it also looks there, and prints what a new machine can restore.
    If that is less than what was archived, the cluster is DEGRADED.

    With --wait it exits 8 on timeout. With --for leader or voters=N, success is 0 even if the cluster is
    DEGRADED.
    """
    reached = _condition(goal)
    deadline = time.monotonic() + wait_s
    while True:
        try:
            status = call.node.get("/admin/status").body
            if reached(status) or time.monotonic() >= deadline:
                break
        except Unavailable:
            if time.monotonic() >= deadline:
                raise
        time.sleep(_POLL_S)
    is_reached = reached(status)
    _look_into_repo(call, status)
    call.show(status, lambda: _status_text(status))
    if wait_s and not is_reached:
        raise Unavailable(f"after {wait_s:g} s the cluster is not at {goal!r}")
    if not (wait_s and goal != "healthy"):
        click.get_current_context().exit(_EXIT.get(status["verdict"], 1))


def _look_into_repo(call: Call, status: dict[str, Any]) -> None:
    """Add what a new machine can restore from [backup] repo. A large repository is given a few seconds."""
    repo = call.config.backup.repo if call.config is not None else ""
    archive = status.get("archive") or {}
    if not repo or not archive.get("recoverable_until"):
        return
    found: list[dict[str, Any]] = []
    reading = threading.Thread(target=lambda: found.append(_read_repo(call, status)), daemon=True)
    reading.start()
    reading.join(_READ_TIMEOUT_S)
    unread = {"error": f"not read within {_READ_TIMEOUT_S:g} s: neumann-admin wal-verify reads it all"}
    archive["repo"] = {"place": repo, "windows": [], "is_good": None, "error": ""} | (found or [unread])[0]
    if archive["repo"]["is_good"] is False and status["verdict"] == "SAFE":
        status["verdict"], status["reason"] = "DEGRADED", archive["repo"]["error"]


def _read_repo(call: Call, status: dict[str, Any]) -> dict[str, Any]:
    from neumann.cli.directories import ArchiveOptions, find_source, places
    from neumann.recovery.coverage import archived_in, recoverable
    from neumann.recovery.summary import window_facts

    try:
        with places() as files:
            found = recoverable(files, find_source(call, files, ArchiveOptions()), archived_in(status))
    except (Unavailable, OSError) as error:
        return {"error": f"can't be read: {error}"}
    except NeumannError as error:
        return {"is_good": False, "error": str(error)}
    return {"is_good": True, "windows": [window_facts(window) for window in found]}


def _condition(goal: str) -> Any:
    if goal == "leader":
        return lambda status: bool(status.get("leader"))
    if goal == "healthy":
        return lambda status: status["verdict"] == "SAFE"
    name, _, number = goal.partition("=")
    if name == "voters" and number.isdecimal():
        return lambda status: status["verdict"] != "DOWN" and _voters(status) == int(number)
    raise BadInput(f"--for {goal!r} is unknown", remedy="leader, healthy or voters=3")


def _voters(status: dict[str, Any]) -> int:
    """The number of configured voters. A node that knows no leader has it too."""
    return sum(member["role"] in ("leader", "voter") for member in status.get("members", ()))


def _status_text(status: dict[str, Any]) -> str:
    archive = status.get("archive") or {}
    reason = output.one_line(status["reason"])
    lines = [f"{status['verdict']:<8} {reason}{_recoverable_text(status, archive)}"]
    if status.get("paused"):
        paused = status["paused"]
        lines.append(
            f"writes are paused until {paused['until']} by {paused['owner']}: "
            f"{output.one_line(paused['reason'])}"
        )
    lines += [_member_line(member) for member in status.get("members", ())]
    lines += _archive_lines(archive)
    if expires := status.get("certificate_expires"):
        left_s = datetime.fromisoformat(expires).timestamp() - time.time()
        if left_s < _EXPIRES_SOON_S:
            what = f"ends at {expires}" if left_s > 0 else f"has ended at {expires}"
            lines.append(f"the certificate chain of this node {what}: renew it, then neumann-admin reload")
    if status.get("remedy"):
        lines.append(f"remedy: {status['remedy']}")
    return "\n".join(lines)


def _recoverable_text(status: dict[str, Any], archive: dict[str, Any]) -> str:
    """What would be left if all nodes were lost; "" from a node that knows no leader."""
    if "recoverable_until" not in archive:
        return ""
    if not archive["on"]:
        return "; if all are lost: no archive, only copies that you made"
    if archive["recoverable_until"] is None:
        return "; if all are lost: nothing is archived yet"
    age, repo = output.duration(max(0.0, archive["recoverable_age_s"])), archive.get("repo")
    if repo is None and archive.get("protect"):
        reach = f"recoverable to {archive['recoverable_until']} ({age} ago)"
        return f"; if all are lost: {reach}{_proof_text(archive)}"
    if repo is None:
        what = f"archived to {archive['recoverable_until']} ({age} ago)"
        return f"; if all are lost: {what}, not checked: [backup] repo names no place"
    if not repo["windows"]:
        return "" if repo["error"] == status["reason"] else f"; {repo['place']}: {repo['error']}"
    window = repo["windows"][-1]
    begin, end = window["first_time"] or "the beginning", window["last_time"]
    reach = f"{repo['place']} brings back {begin} .. {end} ({age} ago)"
    return f"; if all are lost: {reach}{_proof_text(archive)}"


def _proof_text(archive: dict[str, Any]) -> str:
    """When a backup was last proven to be good; "" if the cluster makes none by itself."""
    protect = archive.get("protect")
    if not protect:
        return ""
    if not protect["last_verified"]:
        return "; no backup is proven yet"
    return f"; proven by a {_PROOFS.get(protect['proven_by'], 'check')} at {protect['last_verified']}"


def _archive_lines(archive: dict[str, Any]) -> list[str]:
    """The state of the archive. A node that knows no leader answers only a part of it."""
    if not archive.get("on"):
        return []
    lines = [f"archive  through {output.count(archive['through'])}"]
    if "backlog_segments" in archive:
        lines[0] += f", {archive['backlog_segments']} files waiting, lag {archive['lag_seconds']:.0f} s"
    if archive.get("last_file"):
        lines[0] += f", last {archive['last_file']} at {archive['last_success']}"
    if archive.get("last_error"):
        lines.append(f"archive  last failure at {archive['last_failure']}: {archive['last_error']}")
    return lines


def _member_line(member: dict[str, Any]) -> str:
    disk = f"disk {output.size(member['free_bytes'])} free" if member.get("free_bytes") is not None else ""
    return f"{member['node_id']:<8} {member['role']:<8} {_position(member):<28} {disk}".rstrip()


# --- members -------------------------------------------------------------------------------------


@verb("member-list")
def member_list(call: Call) -> None:
    """List the members: role, address, how much of the log each has, and when it was last heard."""
    reply = call.node.get("/admin/members").body
    call.show(reply, lambda: _members_text(reply))


@verb("member-add")
@click.argument("member", metavar="ID=HOST:PORT")
@click.option("--learner", is_flag=True, help="Keep it a learner until member-promote.")
def member_add(call: Call, member: str, learner: bool) -> None:
    """Let a node join, also one that was removed. Start that node with the others in its `peers`."""
    node_id, equals, address = member.partition("=")
    if not equals:
        raise BadInput(f"{member!r} is not ID=HOST:PORT", remedy="write it like n4=10.0.0.4:7878")
    body = {"id": node_id, "address": address, "learner": learner}
    reply = call.node.post("/admin/members", body).body
    call.show(reply, lambda: f"{_members_text(reply)}\nnext  start {node_id}: it joins by itself")


@verb("member-promote")
@click.argument("node_id", metavar="ID")
def member_promote(call: Call, node_id: str) -> None:
    """Make a learner a voter, if it has caught up."""
    path = f"/admin/members/{quote(node_id, safe='')}/promote"
    reply = call.node.post(path).body
    call.show(reply, lambda: _members_text(reply))


@verb("member-remove")
@click.argument("node_id", metavar="ID")
def member_remove(call: Call, node_id: str) -> None:
    """Remove a member, also the leader. Only member-add lets it join again."""
    reply = call.node.request("DELETE", f"/admin/members/{quote(node_id, safe='')}").body
    call.show(reply, lambda: _members_text(reply))


@verb("leader-transfer")
@click.option("--to", required=True, metavar="ID", help="The voter that is to lead.")
def leader_transfer(call: Call, to: str) -> None:
    """Make another voter the leader, and wait until it is."""
    reply = call.node.post("/admin/leader/transfer", {"to": to}).body
    call.show(reply, lambda: f"{reply['leader']} leads, in term {reply['term']}")


def _members_text(reply: dict[str, Any]) -> str:
    rows = [
        [line["node_id"], line["role"], line["address"], _position(line)] for line in reply.get("members", ())
    ]
    lines = [output.table(("id", "role", "address", "log"), rows)]
    if reply.get("removed"):
        lines.append(f"removed  {', '.join(reply['removed'])}")
    return "\n".join(lines)


def _position(line: dict[str, Any]) -> str:
    """How much of the log a member has, as the asked node knows it."""
    if line.get("joined") is False:
        return "has not joined yet"
    if line.get("successor"):
        return "lost its disk; the new one is catching up"
    if line["role"] == "leader" and line.get("match") is not None:
        return f"match {output.count(line['match'])}"
    if line.get("lag_entries") is None:
        return "not heard of" if "lag_entries" in line else ""
    age = line.get("contact_age_s")
    return f"-{output.count(line['lag_entries'])} entries" + (
        "" if age is None else f" ({output.duration(age)})"
    )


# --- configuration -------------------------------------------------------------------------------


@verb("config-check")
@click.argument("path", metavar="FILE")
def config_check(call: Call, path: str) -> None:
    """Check a configuration file as a start would, with the variables of this environment."""
    config = settings.read_config(path, {})
    from neumann.cli import security

    security.check_files(config)
    for line in security.careless(config):
        call.note(f"{path}: {line}")
    for name in unknown_names(os.environ):
        call.note(f"environment: {name} has no effect; keys are like NEUMANN_NODE__ID")
    call.show(
        {"correct": True, "node_id": config.node.id}, lambda: f"{path} is correct (node {config.node.id})"
    )


@verb("reload")
def reload(call: Call) -> None:
    """Make the node read its configuration again. Prints what has changed, and what needs a restart.

    A configuration that a start would refuse is refused, and changes nothing. SIGHUP does the same.
    """
    reply = call.node.post("/admin/reload").body
    call.show(reply, lambda: _reload_text(reply))


def _reload_text(reply: dict[str, Any]) -> str:
    def line(what: str, change: dict[str, Any]) -> str:
        running, given = (json.dumps(change[name], ensure_ascii=False) for name in ("running", "given"))
        becomes = f"what {given} holds" if running == given else f"{running} -> {given}"
        return f"{what:<16} {change['key']}  {becomes}"

    lines = [line("changed", change) for change in reply["changed"]]
    lines += [line("needs a restart", change) for change in reply["needs_restart"]]
    return "\n".join(lines) or "nothing has changed"
