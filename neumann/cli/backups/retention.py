"""Verbs on what a repository keeps: backup-list, backup-pin, backup-copy, expire.

The page at `/` draws the JSON of backup-list. That has all that the JSON of wal-list has, and more:

    repo      the place
    backups   newest first: id, name, timeline, index, time, bytes, rows, complete, damage ("" for none)
                verified   when every byte was last read and was good; null for never
                pinned     null, or {"until": a time, or null for ever}
                goes       whether the next `expire` condemns or deletes it; `why` it stays otherwise
    checks    the last verifications, restores and drills, newest first: kind ("read", "restore", "drill"),
              ended, error ("" if it was good), backup, timeline, index, time, rto_s, rpo_s
    drills    those that were good and restored something: the moment `time` on `timeline`
    copies    where this was copied to: place, time, backup (the newest one there), wrong (how many errors)
    expire    what the next `expire --confirm` does: see `_expiry_facts`
"""

from __future__ import annotations

import re
import time
from typing import Any

import click

from neumann.backup import copy as copy_engine
from neumann.backup import expire as expire_engine
from neumann.backup import inventory
from neumann.backup.checks import READ, Check
from neumann.backup.expire import Expiry
from neumann.backup.inventory import FOREVER_NS, Inventory
from neumann.backup.known_log import open_log, remember_log
from neumann.backup.policy import Keep
from neumann.backup.repository import COPY, PIN, Backup, RepositoryFiles
from neumann.cli import output
from neumann.cli.archive import survey_facts
from neumann.cli.call import Call, verb
from neumann.cli.directories import ask_archived, local, open_repository, repo_option
from neumann.config.keys import BackupConfig
from neumann.errors import BadInput, NotFound
from neumann.format import names
from neumann.format.times import NS_PER_S, time_text
from neumann.recovery.catalog import exit_code_of
from neumann.recovery.path import survey
from neumann.recovery.targets import parse_time

_CHECKS_SHOWN = 20
_DATE = re.compile(r"\d{4}-\d\d-\d\d")


def _keep(call: Call, days: int | None = None, least: int | None = None) -> Keep:
    """[backup] of the configuration, or its defaults; `days` and `least` were typed."""
    found = call.config.backup if call.config is not None else BackupConfig()
    full_days = found.keep_full_days if days is None else days
    return Keep(
        min(found.keep_snapshot_days, full_days),
        full_days,
        found.keep_weekly_days,
        found.keep_min if least is None else least,
    )


# --- backup-list ---------------------------------------------------------------------------------


@verb("backup-list")
@repo_option
def backup_list(call: Call, repo: str | None) -> None:
    """Show to which moments one can go back, with which backups, and what the next `expire` does.

    It also names the copies in other places, and what was last verified and restored. It reads the headers of
    the log, and no data.
    """
    said = ask_archived(call)
    running = said.timeline if said else ""
    with open_repository(call, repo) as repository:
        seen = survey(repository.files, repository.source, running=running, catalog=open_log(repository))
        found = inventory.take(repository, running, seen.catalog)
        expiry = expire_engine.prepare(repository, found, _keep(call), time.time_ns())
        wrong = seen.check.wrong + seen.unreachable
        restored = [check for check in found.checks if check.kind != READ and not check.error]
        body = {
            "repo": repository.location,
            **survey_facts(seen, wrong),
            "backups": [_backup_facts(repository, found, expiry, backup) for backup in found.backups],
            "checks": [_check_facts(check) for check in found.checks[:_CHECKS_SHOWN]],
            "drills": [_check_facts(check) for check in restored],
            "copies": list(repository.read_records(COPY).values()),
            "expire": _expiry_facts(expiry),
        }
    call.show(body, lambda: _list_text(body))


def _backup_facts(
    repository: RepositoryFiles, found: Inventory, expiry: Expiry, backup: Backup
) -> dict[str, Any]:
    published, path = backup.published, inventory.name_of(repository, backup)
    fact = next(fact for fact in found.facts.backups if fact.name == path)
    good = next((check for check in found.checks if check.backup == backup.id), None)
    until_ns = fact.pinned_until_ns
    return {
        "id": backup.id,
        "name": backup.name,
        "timeline": str(fact.timeline),
        "index": published.index,
        "time": time_text(fact.time_ns) if fact.time_ns else None,
        "bytes": published.bytes,
        "rows": backup.rows,
        "complete": backup.is_complete,
        "damage": published.damage or (good.error if good is not None else ""),
        "verified": time_text(good.ended_ns, 0) if good is not None and not good.error else None,
        "pinned": {"until": time_text(until_ns, 0) if until_ns < FOREVER_NS else None} if until_ns else None,
        "goes": path not in expiry.plan.stays,
        "why": expiry.plan.stays.get(path, ""),
    }


def _check_facts(check: Check) -> dict[str, Any]:
    times = {
        "ended": time_text(check.ended_ns, 0),
        "time": time_text(check.time_ns) if check.time_ns else None,
    }
    return {name: value for name, value in check._asdict().items() if not name.endswith("_ns")} | times


def _list_text(body: dict[str, Any]) -> str:
    text = [f"{body['repo']}, cluster {', '.join(body['clusters'])}"]
    for line in reversed(body["lines"]):
        text.append(f"timeline {line['timeline']}, made {line['made'][:19]}Z: {line['state']}")
        windows = [
            window
            for window in body["windows"]
            if window["timeline"] == line["timeline"] and window["first_index"] < window["last_index"]
        ]
        text += [f"  any moment   {_window_text(window)}" for window in windows]
        text += [] if windows else ["  only the moments of its backups, if any"]
        points = [one for one in body["restore_points"] if one["timeline"] == line["timeline"]]
        text += [f"  named        {one['time']}  {one['name']}" for one in points]
    if body["backups"]:
        columns = ("backup", "name", "time", "bytes", "verified", "")
        rows = [
            (
                one["id"],
                one["name"],
                (one["time"] or "-")[:19],
                output.size(one["bytes"]),
                (one["verified"] or "-")[:10],
                one["damage"] or ("goes" if one["goes"] else one["why"]),
            )
            for one in body["backups"]
        ]
        text.append(output.table(columns, rows))
    verified = next((one for one in body["backups"] if one["verified"]), None)
    text.append(
        f"verified     {verified['id']}, at {verified['verified']}"
        if verified
        else "verified     nothing yet"
    )
    drill = next(iter(body["drills"]), None)
    text.append(f"restored     {drill['time']}, at {drill['ended']}" if drill else "restored     nothing yet")
    text += [
        f"copied       {one['time'][:19]}Z to {one['place']}: {one['backup'] or 'no backup'}"
        for one in body["copies"]
    ]
    text.append(_expiry_text(body["expire"]))
    text += [f"WRONG {output.one_line(what)}" for what in body["wrong"]]
    return "\n".join(text)


def _window_text(window: dict[str, Any]) -> str:
    """To the second, and every second that is printed can be reached."""
    first, last = window["first_time"], window["last_time"]
    if first is None:
        return f"up to {last[:19]}Z"
    from_ns = -(-parse_time(first) // NS_PER_S) * NS_PER_S
    if from_ns > parse_time(last):
        return f"{first}"
    return f"{time_text(from_ns, 0)} .. {last[:19]}Z"


# --- expire --------------------------------------------------------------------------------------


@verb("expire")
@click.option("--confirm", is_flag=True, help="Do it. Without this, only the plan is printed.")
@click.option("--keep-days", type=click.IntRange(1), metavar="N", help="In place of [backup] keep_full_days.")
@click.option("--keep-min", type=click.IntRange(1), metavar="N", help="In place of [backup] keep_min.")
@repo_option
def expire(call: Call, confirm: bool, keep_days: int | None, keep_min: int | None, repo: str | None) -> None:
    """Delete the backups and the log that nobody needs any more. Prints a plan first.

    Every moment of the last 30 days can be restored. Every backup of 7 days stays, then one a day for 30
    days, and one a week for a year, and each that is pinned. [backup] has these numbers. Ages count from the
    newest verified backup. So nothing goes if backups are no longer made or verified.

    It takes two runs. One condemns what is to go. A run that is at least an hour later deletes that. Until
    then backup-pin keeps a backup.
    """
    keep = _keep(call, keep_days, keep_min)
    said = ask_archived(call)
    running = said.timeline if said else ""
    with open_repository(call, repo) as repository:
        found = inventory.take(repository, running)
        expiry = expire_engine.prepare(repository, found, keep, time.time_ns())
        body = {"repo": repository.location, "done": confirm, **_expiry_facts(expiry)}
        if confirm:
            with output.progress("deleting", quiet=call.quiet) as advance:
                done = expire_engine.carry_out(repository, expiry, keep, time.time_ns, running, advance)
            body["deletes"] = done
            remember_log(repository)
    call.show(body, lambda: _expiry_text(body, listed=True))


def _expiry_facts(expiry: Expiry) -> dict[str, Any]:
    """For JSON. `deletes`, `condemns` and `waits` are paths in the repository, as in expire.Expiry.

    `since`: every moment from then on can be restored later too. `held`: why nothing goes.
    """
    return {
        "since": time_text(expiry.plan.since_ns, 0) if expiry.plan.since_ns > 0 else None,
        "held": expiry.plan.held,
        "deletes": list(expiry.deletes),
        "condemns": list(expiry.condemns),
        "waits": list(expiry.waits),
    }


def _expiry_text(body: dict[str, Any], listed: bool = False) -> str:
    label = "" if listed else "expire       "
    if body["held"]:
        return f"{label}nothing goes: {body['held']}"
    verbs = {"deletes": "deletes", "condemns": "condemns", "waits": "condemned"}
    if body.get("done"):
        verbs = {"deletes": "deleted", "condemns": "condemned", "waits": "condemned"}
    text = []
    for key, word in verbs.items():
        if paths := body[key]:
            text.append(f"{word:<12} {_counted(paths)}")
            text += [f"  {path}" for path in paths if listed and path.startswith(f"{names.SNAPSHOTS}/")]
    if listed and (body["condemns"] or body["waits"]):
        text.append(
            "what is condemned is deleted by `expire --confirm` an hour later, or any time after that"
        )
    if listed and not body["done"] and (body["deletes"] or body["condemns"]):
        text.append("nothing was changed: --confirm does it")
    return "\n".join(text) or f"{label}nothing goes: all of it is needed"


def _counted(paths: list[str]) -> str:
    backups = sum(path.startswith(f"{names.SNAPSHOTS}/") for path in paths)
    log = sum(path.startswith(f"{names.WAL}/") for path in paths)
    counts = {"backup": backups, "log file": log, "table": len(paths) - backups - log}
    return ", ".join(_number(count, what) for what, count in counts.items() if count)


def _number(count: int, what: str) -> str:
    return f"{count:,} {what}{'' if count == 1 else 's'}"


# --- backup-pin, backup-copy ---------------------------------------------------------------------


@verb("backup-pin")
@click.argument("wanted", metavar="ID|NAME|latest")
@click.option("--until", metavar="DATE", help="Only until then, such as 2025-01-31. Default: for ever.")
@click.option("--remove", is_flag=True, help="Unpin it: its age counts again.")
@repo_option
def backup_pin(call: Call, wanted: str, until: str | None, remove: bool, repo: str | None) -> None:
    """Keep a backup whatever its age. Exits 10 if there is no such backup."""
    if remove and until:
        raise BadInput("--until and --remove exclude each other")
    end = (
        None
        if until is None
        else time_text(parse_time(f"{until} 00:00Z" if _DATE.fullmatch(until) else until), 0)
    )
    with open_repository(call, repo) as repository:
        backup = repository.find(wanted)
        if remove:
            repository.remove_record(PIN, backup.id)
        else:
            repository.write_record(PIN, backup.id, {"until": end})
            if backup.id not in {other.id for other in repository.backups()}:
                repository.remove_record(PIN, backup.id)
                raise NotFound(f"backup {backup.id} was deleted just now", remedy="neumann-admin backup-list")
    body = {"id": backup.id, "pinned": None if remove else {"until": end}}
    what = "is not pinned" if remove else f"stays until {end}" if end else "stays until you unpin it"
    call.show(body, lambda: f"{backup.id} {what}")


@verb("backup-copy")
@click.argument("target", metavar="R2")
@repo_option
def backup_copy(call: Call, target: str, repo: str | None) -> None:
    """Copy the repository to a second place, such as one at another site. Moves only what is missing there.

    Every byte is checked on its way. Exits 5 if something is damaged and was not copied. Nothing is deleted
    at R2: run `expire --repo R2` there too.
    """
    with open_repository(call, repo) as source, open_repository(call, local(target)) as other:
        with output.progress("copying", quiet=call.quiet) as advance:
            done = copy_engine.copy(source, other, time.time_ns, advance)
        body = {**done._asdict(), "place": other.location, "wrong": [str(error) for error in done.wrong]}
    call.show(body, lambda: _copy_text(body))
    if done.wrong:
        click.get_current_context().exit(exit_code_of(done.wrong))


def _copy_text(body: dict[str, Any]) -> str:
    text = f"{body['place']} has {body['newest'] or 'no backup'}; {output.size(body['moved_bytes'])} moved: "
    text += f"{_number(len(body['backups']), 'backup')}, {_number(len(body['log']), 'log file')}"
    return "\n".join([text, *(f"WRONG {output.one_line(what)}" for what in body["wrong"])])
