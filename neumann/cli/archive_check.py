"""The archive-check command, which tests how a running cluster archives its log.

It has the leader archive a new restore point, and can then read the result back from this machine.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, cast

import click

from neumann.backends.base import Backend
from neumann.backends.router import Backends
from neumann.backup.archive.catalog import Catalog
from neumann.backup.archive.ownership import owners_of, require_own
from neumann.backup.archive.read_back import ReadBack, read_back
from neumann.backup.restorable.coverage import Archived, recoverable
from neumann.backup.restorable.summary import window_json
from neumann.cli.archive import open_catalog
from neumann.cli.call import Call, subcommand
from neumann.cli.locations import configured_repo, find_source, open_backends
from neumann.cli.options import ArchiveOptions, archive_options
from neumann.errors import ArchiveGap, NotFound
from neumann.format import backup_setup, names
from neumann.format.status import Problem, StatusView
from neumann.remedy import admin_command

if TYPE_CHECKING:
    from neumann.format.admin_replies import ArchiveCheckReply, ClusterInfoReply
    from neumann.format.status_replies import WindowJson

_POLL_S = 0.2


@subcommand("archive-check")
@archive_options
@click.option("--begin", is_flag=True, help="Start archiving in a cluster created with --as-new-cluster.")
def archive_check(call: Call, archive: ArchiveOptions, begin: bool) -> None:
    """Test archiving: create a restore point, seal the log, and wait until it is archived.

    With --wal-dir or --repo it also reads the file back. It exits 4 if the file is missing or the repository
    alone cannot restore that point, and 5 if the file is corrupt. Without them it trusts the exit code of
    archive_command, unless the leader finds a loss in that command's directory. With `protect`, it first
    tries every operation on the repository with your credentials, reports missing permissions, and warns if
    the object store ignores conditional puts or StartAfter.
    It writes nothing into a directory without log, which may be an empty mount point.

    In a cluster, run it on every node. It prints the status note about voters whose backup setup differs.
    Only the leader runs archive_command, so testing another node's command takes a leader-transfer.

    A cluster created by restore --as-new-cluster archives nothing until you pass --begin once. Configure a
    new repository for it first. If the repository belongs to another cluster, this exits 6. With `protect`,
    the read-back waits up to --timeout for the cluster's first backup.
    """
    is_archive_named = bool(configured_repo(call, archive) or archive.wal_dir)
    status = call.status()
    setup_notes = [note for note in status.notes if note.step == backup_setup.STEP]
    _print_notes(call, setup_notes)  # They come first, because they may explain a failure.

    copy, window = None, None
    with open_backends() as files:
        deferred_backend = _check_access_or_defer(call, files, archive, status)
        if is_archive_named:
            _check_destination(call, files, archive, begin=begin)

        response = call.node.post("/admin/archive/check", params={"begin": begin})
        reply = cast("ArchiveCheckReply", response.body)

        if is_archive_named:
            if begin and _cluster_info(call).get("protect"):
                _wait_for_first_backup(call)
            copy, window = _read_back_restore_point(call, files, archive, reply)
        if deferred_backend is not None:  # The read-back has shown that it is the cluster's repository.
            deferred_backend.check_access()

    command_notes = _untested_command_notes(status if status.is_serving else call.status())
    _print_notes(call, command_notes)
    body = {
        **reply,
        "read_back": copy._asdict() if copy else None,
        "recoverable": window,
        "notes": [asdict(note) for note in setup_notes + command_notes],
    }
    call.show(body, lambda: _check_text(reply, copy, window))


def _check_access_or_defer(
    call: Call, files: Backends, archive: ArchiveOptions, status: StatusView
) -> Backend | None:
    """Try every operation on the repository, if the cluster uses `protect`.

    This comes before any read, because its error names a missing permission. But it must not write into what
    may be an empty mount point. In that case the backend is returned, for the caller to test later.
    """
    repo = configured_repo(call, archive)
    if not repo or status.leader is None or not status.leader.protect:
        return None

    backend = files.repository(repo, call.key_file)
    is_empty_directory = backend.capabilities.directories and not backend.list(names.WAL, limit=1)
    # In an unwritable directory, the test leaves nothing behind, and its error names the cause.
    if is_empty_directory and backend.may_be_writable():
        return backend
    backend.check_access()
    return None


def _read_back_restore_point(
    call: Call, files: Backends, archive: ArchiveOptions, reply: ArchiveCheckReply
) -> tuple[ReadBack, WindowJson]:
    """Verify the segment that the leader has just archived. Return it, and the last restorable window."""
    source = find_source(call, files, archive)
    directory = source.wal_directory or f"{configured_repo(call, archive)}/{names.WAL}"
    cluster_id = bytes.fromhex(reply["cluster_id"])
    catalog = open_catalog(call, files, archive, directory)
    copy = read_back(catalog.reader.read_path, directory, reply["file"], reply["name"], cluster_id)

    segment_name = names.parse_segment(reply["file"])
    assert segment_name is not None
    timeline = segment_name[0]
    archived = Archived(cluster_id, str(timeline), reply["index"])
    windows = recoverable(files, source, archived, catalog)
    return copy, window_json(windows[-1])


def _print_notes(call: Call, notes: Sequence[Problem]) -> None:
    for note in notes:
        call.note(f"note: {note.cause}; {note.remedy}")


def _untested_command_notes(status: StatusView) -> list[Problem]:
    """Return a note if the node is a follower: it forwards the check, so its archive_command has not run."""
    followers = [member.node_id for member in status.members if member.role == "voter"]
    if status.leader is None or status.leader.protect or status.served_by not in followers:
        return []

    cause = f"only the leader's archive_command has run, not that of {status.served_by}"
    transfer = admin_command("leader-transfer", "--to", str(status.served_by))
    return [Problem("leader-only", cause, f"to test it, run {transfer}; then repeat this check")]


def _cluster_info(call: Call) -> ClusterInfoReply:
    return cast("ClusterInfoReply", call.node.get("/admin/cluster", {"count": False}).body)


def _check_destination(call: Call, files: Backends, archive: ArchiveOptions, *, begin: bool) -> None:
    """Check that the archive exists and, with `begin`, that no other cluster uses it."""
    try:
        directory = find_source(call, files, archive).wal_directory
    except NotFound as error:
        protect = _cluster_info(call).get("protect") if begin else ""
        if protect and protect == configured_repo(call, archive):
            return  # `protect` is about to create the archive, and the leader checks that location.
        error.remedy = error.remedy or (
            "check that it is mounted on this machine; to see whether the leader can write there: "
            + admin_command("status")
        )
        raise

    if begin:
        _check_no_other_cluster(call, files, directory, configured_repo(call, archive))


def _check_no_other_cluster(call: Call, files: Backends, directory: str, repo: str) -> None:
    """Raise WrongHistory if another cluster uses that place, because our log would spoil its archive."""
    cluster_id = _cluster_info(call)["cluster_id"]
    remedy = (
        "give each cluster its own repository in protect, or its own directory in archive_command and here; "
        "archiving was not started"
    )
    owners = Catalog(files, directory).cluster_ids()
    if repo:
        owners = owners_of(files.repository(repo, call.key_file), owners)
    require_own(repo or directory, owners, bytes.fromhex(cluster_id), remedy, is_archiving=False)


def _wait_for_first_backup(call: Call) -> None:
    """Wait up to --timeout until the leader reports a restorable window, or raise ArchiveGap.

    A cluster from `restore --as-new-cluster` cannot be restored from its log alone. It needs a backup, which
    `protect` takes once archiving has started.
    """
    deadline = time.monotonic() + call.timeout_s
    while True:
        status = call.status()
        protection = status.leader.protection if status.leader is not None else None
        if protection is not None and protection.window is not None:
            return
        if time.monotonic() >= deadline:
            raise ArchiveGap(
                f"archiving is on, but nothing is restorable after {call.timeout_s:g} s: {status.reason}",
                remedy=status.remedy,
            )
        time.sleep(_POLL_S)


def _check_text(reply: ArchiveCheckReply, copy: ReadBack | None, window: WindowJson | None) -> str:
    text = f"archived through {reply['archived_through']:,}: {reply['file']}, restore point {reply['name']}\n"
    if copy is None or window is None:
        return text + "not read back: name the archive with --wal-dir to have that done too"
    text += f"read back: {copy.path}, {copy.bytes:,} bytes\n"
    begin = window["first_time"] or "the beginning"
    return text + f"a new machine can restore from there: {begin} .. {window['last_time']}"
