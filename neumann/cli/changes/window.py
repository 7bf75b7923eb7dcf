"""The window of time that history, diff and revert read from a repository."""

from __future__ import annotations

import re
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import click

from neumann.backup.archive.targets import is_time, parse_target
from neumann.cli import output
from neumann.cli.call import Call
from neumann.cli.changes.command_line import this_command
from neumann.cli.connecting import connect
from neumann.cli.options import open_repository, query_cluster, repo_option
from neumann.errors import BadInput, BeyondArchive, Forbidden, NeumannError, RefusedByState
from neumann.offline.changes import compare
from neumann.offline.changes.bounds import BoundLike
from neumann.runtime import file_env

_INDEX = re.compile(r"[0-9]{1,19}|[0-9]{1,3}(,[0-9]{3})+")
"""After a restore an index has ten digits, so seconds since 1970 need a leading @."""
_WINDOW_OPTIONS = (
    click.option(
        "--from",
        "since",
        metavar="BOUND",
        help='The earlier state: a time with its zone, "15 minutes ago", an index, or a restore point.',
    ),
    click.option("--to", "until", metavar="BOUND", help="The later state. Default: latest."),
    click.option(
        "--timeline", default="", metavar="T", help="The timeline to follow, if history has forked."
    ),
    repo_option,
)
_SELECTION_OPTIONS = (
    click.option(
        "--table", "tables", multiple=True, metavar="TABLE", help="Only this table; may be repeated."
    ),
    click.option("--prefix", default="", help="Only keys with this prefix."),
    click.option(
        "--limit", type=click.IntRange(0), default=50, metavar="N", help="List N rows as text. Default: 50."
    ),
)


def window_options(function: Any) -> Any:
    """Add --from, --to, --timeline and the repository."""
    for option in reversed(_WINDOW_OPTIONS):
        function = option(function)
    return function


def selection_options(function: Any) -> Any:
    """Add --table, --prefix and --limit."""
    for option in reversed(_SELECTION_OPTIONS):
        function = option(function)
    return function


class Window(NamedTuple):
    """The options of `window_options`, as they were given."""

    since: str | None = None
    until: str | None = None
    timeline: str = ""
    repo: str | None = None

    def diff(self, call: Call, tables: Sequence[str], prefix: str) -> compare.RowChanges:
        if self.since is None:
            raise BadInput(
                "--from is missing", remedy='name the earlier state, as in --from "15 minutes ago"'
            )
        return self._read(call, compare.diff, tables=tables or None, prefix=prefix)

    def history(self, call: Call, table: str, key: str) -> compare.RowChanges:
        return self._read(call, compare.history, table=table, key=key)

    def _read(self, call: Call, read: Callable[..., compare.RowChanges], **rows: Any) -> compare.RowChanges:
        now_ns = time.time_ns()  # It precedes the upload, so that the log covers every relative time.
        since = None if self.since is None else _bound(self.since, now_ns)
        until = "latest" if self.until is None else _bound(self.until, now_ns)
        signal.signal(signal.SIGTERM, signal.default_int_handler)  # Unwinding removes the scratch files.
        running = self._upload_log(call)
        with (
            open_repository(call, self.repo) as files,
            output.progress("reading the repository", quiet=call.quiet) as progress,
            _offering_oldest(),
        ):
            return read(
                file_env(files.files),
                files,
                since=since,
                until=until,
                timeline=self.timeline,
                running=running,
                progress=progress,
                **rows,
            )

    def _upload_log(self, call: Call) -> str:
        """Have a running store upload its log. Return its timeline, or "" if none runs."""
        cluster = query_cluster(call)
        if cluster.refusal is not None:
            raise cluster.refusal
        failure = cluster.failure
        if cluster.is_running and cluster.timeline.startswith(self.timeline):
            try:
                _upload(call)
            except RefusedByState as error:  # The store does not upload, but wal-receive may.
                failure = error
            except NeumannError as error:
                # Any other bound is refused if the repository does not reach it.
                if self.until in (None, "latest") and not self.timeline:
                    raise type(error)(
                        f"the store has not uploaded its newest writes: {error.message}",
                        remedy="see neumann-admin status, or give an earlier --to",
                    ) from error
                failure = error
        if failure is not None:
            output.remark(f"warning: the repository may lack the newest writes: {failure.message}")
        return cluster.timeline


@contextmanager
def _offering_oldest() -> Iterator[None]:
    """If --from is too early, give the command that starts at the oldest state, but never one that writes."""
    try:
        yield
    except BeyondArchive as error:
        if "oldest" in error.detail:
            error.remedy = f"to start there, run {this_command(since=error.detail['oldest'], confirm=None)}"
        raise


def _bound(text: str, now_ns: int) -> BoundLike:
    if _INDEX.fullmatch(text):
        return int(text.replace(",", ""))
    return parse_target(text, now_ns=now_ns) if is_time(text) else text


def _upload(call: Call) -> None:
    """A flush adds an entry, so the log of an idle store reaches the present. It needs the role backup."""
    try:
        call.node.post("/admin/archive/flush")
    except Forbidden:
        with connect(call) as store:
            store.wait_protected(call.timeout_s)
