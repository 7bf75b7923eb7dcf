"""backup-verify and drill: prove that a repository brings a cluster back. They need no running node.

Both record what they found in the repository, where `backup-list` and `cluster-status` find it. A failure
that may pass, such as a full disk here, says nothing about a backup, and is not recorded.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import signal
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import click

from neumann.backup.checks import DRILL, READ, RESTORE, Check, write_check
from neumann.backup.extent import note_log
from neumann.backup.repository import Backup, RepositoryFiles
from neumann.backup.verify import (
    Found,
    check_repository,
    condemn_damaged,
    prove_backup,
    random_target,
    read_backup,
    restore_to,
)
from neumann.cli import output, settings
from neumann.cli.call import Call, verb
from neumann.cli.directories import ask_archived, open_repository, repo_option
from neumann.env import priority
from neumann.env.disk import RealDisk
from neumann.env.files import write_durable
from neumann.errors import (
    ArchiveGap,
    BeyondArchive,
    Corrupt,
    FormatTooNew,
    NeumannError,
    NotFound,
    WrongHistory,
)
from neumann.format.times import time_text
from neumann.recovery.catalog import exit_code_of
from neumann.recovery.coverage import Archived, check_cluster, check_end, check_rows
from neumann.recovery.replay import ContentSummary
from neumann.recovery.targets import LATEST
from neumann.runtime import real_env

_LASTING = (ArchiveGap, BeyondArchive, Corrupt, FormatTooNew, NotFound, WrongHistory)
"""What is wrong with the repository itself."""
_AGAIN_S = 2.0
_ERROR_CHARS_MAX = 1000
_LAST = "last_success_timestamp_seconds"
_LAST_SUCCESS = re.compile(rf"^neumann_drill_{_LAST} ([0-9.]+)$", re.MULTILINE)
_READABLE = 0o644  # node_exporter is another user


@dataclass
class _Proof:
    """What a check of a backup found. `measured` has what only a drill measures."""

    backup: Backup
    kind: str
    wrong: list[NeumannError] = field(default_factory=list)
    content: ContentSummary | None = None
    measured: dict[str, Any] = field(default_factory=dict)
    begun_ns: int = field(default_factory=time.time_ns)
    seconds: float = 0.0


@verb("backup-verify")
@click.argument("wanted", metavar="[ID|latest]", default="latest")
@click.option(
    "--restore", "restores", is_flag=True, help="Read the whole repository, and restore this backup."
)
@repo_option
def backup_verify(call: Call, wanted: str, restores: bool, repo: str | None) -> None:
    """Read every row of a backup: the newest one, or that with this id or name. No node is needed.

    They must be the rows that the cluster had counted. With --restore this also reads every other file of the
    repository. Then it restores the state of this backup into a scratch directory, from the backup before it
    and the log, and compares the rows. The directory is in TMPDIR, or else in /var/tmp.

    Exits 4 if log is missing, 5 for damage, 6 for files of another cluster, and 10 if there is no such
    backup.
    """
    with open_repository(call, repo) as repository:
        proof = _prove(call, repository, repository.find(wanted), RESTORE if restores else READ)
    _finish(call, proof)


@verb("drill")
@repo_option
@click.option("--textfile", metavar="FILE", help="Write the result here, for Prometheus' node_exporter.")
def drill(call: Call, repo: str | None, textfile: str | None) -> None:
    """Prove the repository: read every byte of it, and restore from it three times. No node is needed.

    First it does what backup-verify --restore does with the newest backup. Then it restores the newest
    moment, and prints how long that took (RTO) and how much time was lost (RPO). At last it restores a random
    moment. The restores go to a scratch directory in TMPDIR, or else in /var/tmp.

    Exits as backup-verify does, and 4 too if a node is configured and its cluster has archived more.
    """
    proof: _Proof | None = None
    try:
        with open_repository(call, repo) as repository:
            proof = _prove(call, repository, repository.find("latest"), DRILL)
    finally:
        if textfile is not None:
            _write_textfile(settings.absolute(textfile), proof)
    _finish(call, proof)


def _prove(call: Call, repository: RepositoryFiles, backup: Backup, kind: str) -> _Proof:
    """Check as much as `kind` says, and record the result."""
    if kind == READ:  # a restore measures its time, and belongs on another machine than the leader's
        priority.be_idle()
    proof = _Proof(backup, kind)
    begun_s = time.monotonic()
    try:
        found = _check_all(call, repository) if kind != READ else None
        proof.wrong += found.wrong if found is not None else ()
        if not proof.wrong:
            proof.content = read_backup(repository, backup)
            if found is not None:
                asyncio.run(_restore(repository, proof, found))
                if proof.measured and _has_all(call, proof.measured["index"]):
                    proof.measured["rpo_s"] = 0.0
                note_log(repository)
    except _LASTING as error:
        proof.wrong.append(error)
    proof.seconds = round(time.monotonic() - begun_s, 3)
    _record(repository, proof)
    condemn_damaged(repository, proof.wrong, time.time_ns())
    return proof


def _check_all(call: Call, repository: RepositoryFiles) -> Found:
    """Read every byte. What is wrong only once was a file on its way, or one that expired."""
    said = ask_archived(call)
    with output.progress("reading", quiet=call.quiet, in_bytes=True) as advance:
        found = None
        with contextlib.suppress(FileNotFoundError):
            found = check_repository(repository, said.timeline if said else "", advance)
        if found is None or found.wrong:
            time.sleep(_AGAIN_S)
            found = check_repository(repository, said.timeline if said else "", advance)
    if said is not None and not found.wrong:
        _compare_with_cluster(repository, found, said)
    return found


def _has_all(call: Call, index: int) -> bool:
    """Whether the configured cluster has written nothing behind this index. False if none answers."""
    if call.admin is None and call.config is None:
        return False
    try:
        archive = call.node.get("/admin/status").body["archive"]
    except (NeumannError, KeyError):
        return False
    return bool(archive["on"] and archive["through"] <= index and not archive["lag_entries"])


def _compare_with_cluster(repository: RepositoryFiles, found: Found, said: Archived) -> None:
    """The cluster knows of files that are missing at the end of the archive."""
    catalog = found.survey.catalog
    check_cluster(repository.location, catalog, said)
    windows = found.survey.recoverable.get(said.timeline, ())
    check_end(repository.location, said, said.timeline, windows[-1].last_index if windows else 0)
    check_rows(repository.location, catalog, said)


async def _restore(repository: RepositoryFiles, proof: _Proof, found: Found) -> None:
    """The restores of a verification, and those of a drill."""
    assert proof.content is not None
    signal.signal(signal.SIGINT, signal.default_int_handler)  # asyncio's waits for the end of a replay
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # removes the scratch directory
    env = real_env()
    env.backends = repository.files  # with its connections, which end with it
    try:
        with _scratch() as scratch:
            await prove_backup(env, repository, proof.backup, proof.content, scratch)
            if proof.kind != DRILL:
                return
            begun_s = time.monotonic()
            timeline = found.survey.latest.timeline if found.survey.latest is not None else None
            newest = (await restore_to(env, repository, LATEST, timeline, scratch)).restored
            proof.measured = {
                "rto_s": round(time.monotonic() - begun_s, 3),
                "rpo_s": round(max(0, proof.begun_ns - newest.reached_time_ns) / 1e9, 3),
                "index": newest.reached_index,
                "time": time_text(newest.reached_time_ns),
                "time_ns": newest.reached_time_ns,
                "rows": newest.rows,
                "content_digest": newest.digest.hex(),
            }
            if (some := random_target(found.survey, env.entropy.randrange)) is not None:
                moment = (await restore_to(env, repository, *some, scratch)).restored
                proof.measured["random_index"] = moment.reached_index
                proof.measured["random_time"] = time_text(moment.reached_time_ns)
    finally:
        await env.net.close()
        await env.jobs.close()


@contextmanager
def _scratch() -> Iterator[str]:
    """A new directory, removed at the end."""
    path = tempfile.mkdtemp(prefix="neumann-", dir=os.environ.get("TMPDIR") or "/var/tmp")
    try:
        yield path
    finally:
        shutil.rmtree(path, ignore_errors=True)


# --- the result ----------------------------------------------------------------------------------


def _record(repository: RepositoryFiles, proof: _Proof) -> None:
    manifest, measured = proof.backup.manifest, proof.measured
    check = Check(
        proof.backup.id,
        proof.kind,
        time.time_ns(),
        "; ".join(error.message for error in proof.wrong)[:_ERROR_CHARS_MAX],
        str(manifest.history.timeline) if manifest is not None else "",
        measured.get("index", proof.backup.published.index),
        measured.get("time_ns", proof.backup.published.time_ns),
        measured.get("rto_s"),
        measured.get("rpo_s"),
    )
    write_check(repository, check)


def _write_textfile(path: str, proof: _Proof | None) -> None:
    """The metrics of a drill, in Prometheus' text format. A drill that failed keeps the time of the last good
    one, and None is one that could not even begin."""
    is_good = proof is not None and not proof.wrong and bool(proof.measured)
    last_s = time.time() if is_good else 0.0
    if not is_good and os.path.exists(path):
        with open(path, encoding="utf-8", errors="replace") as file:
            before = _LAST_SUCCESS.search(file.read())
        last_s = float(before[1]) if before is not None else 0.0
    numbers: dict[str, float] = {_LAST: last_s, "success": int(is_good)}
    if proof is not None and is_good:
        measured = proof.measured
        numbers |= {"duration_seconds": proof.seconds, "rto_seconds": measured["rto_s"]}
        numbers |= {"rpo_seconds": measured["rpo_s"], "recovered_index": measured["index"]}
    lines = [
        f"# TYPE neumann_drill_{name} gauge\nneumann_drill_{name} {value}\n"
        for name, value in numbers.items()
    ]
    write_durable(RealDisk(), path, "".join(lines).encode())
    os.chmod(path, _READABLE)


def _finish(call: Call, proof: _Proof) -> None:
    """Print the result, and end with the exit code of what is wrong."""
    backup, content = proof.backup, proof.content
    damage = [{"error": error.message, "remedy": error.remedy} for error in proof.wrong]
    body: dict[str, Any] = {
        "id": backup.id,
        "checked": proof.kind,
        "time": time_text(backup.published.time_ns),
        "rows": content.rows if content is not None else None,
        "content_digest": content.digest.hex() if content is not None else None,
        "seconds": proof.seconds,
        "damage": damage,
    }
    if proof.kind == DRILL:
        body["newest"] = proof.measured or None
    call.show(body, lambda: "\n".join(_lines(proof)))
    if proof.wrong:
        click.get_current_context().exit(exit_code_of(proof.wrong))


def _lines(proof: _Proof) -> Iterator[str]:
    backup, content, measured = proof.backup, proof.content, proof.measured
    for error in proof.wrong:
        yield f"DAMAGE {error.message}"
        if error.remedy:
            yield f"       remedy: {error.remedy}"
    if proof.wrong or content is None:
        yield f"{backup.id}: not proven"
        return
    same = "as the cluster counted" if backup.rows is not None else "nobody had counted them"
    if proof.kind != READ:
        same += ", and as the log leads to"
    yield f"{backup.id}  {time_text(backup.published.time_ns)}  {output.count(content.rows)} rows, {same}"
    if measured:
        yield (
            f"newest    {output.count(measured['index'])}  {measured['time']}  "
            f"{output.count(measured['rows'])} rows  RTO {output.duration(measured['rto_s'])}  "
            f"RPO {output.duration(measured['rpo_s'])}"
        )
        if "random_index" in measured:
            yield f"random    {output.count(measured['random_index'])}  {measured['random_time']}  restored"
    yield f"no damage, {output.duration(proof.seconds)}"
