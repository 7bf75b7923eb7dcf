"""The window of time that history, diff and revert read from a repository."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, TypeVar

import click

from neumann.backup.files.repository import RepositoryFiles
from neumann.cli import output
from neumann.cli.call import Call
from neumann.cli.changes.command_line import this_command
from neumann.cli.connecting import connect
from neumann.cli.http_client import is_unanswered
from neumann.cli.options import open_repository, query_cluster, repo_option
from neumann.cli.row_keys import tuple_key
from neumann.errors import BadInput, BeyondArchive, Forbidden, NeumannError, RefusedByState
from neumann.offline.changes.bounds import BoundLike, parse_bound
from neumann.offline.changes.compare import diff
from neumann.offline.changes.filters import KINDS, Filter, parse_conditions
from neumann.offline.changes.history import Query, history
from neumann.offline.changes.result import RowChanges
from neumann.offline.changes.selection import Selection
from neumann.offline.changes.summary import TableSummary, summarize
from neumann.progress import Progress
from neumann.runtime import file_env

_Result = TypeVar("_Result", RowChanges, TableSummary)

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
        "--prefix-json", metavar="ARRAY", help="Only tuple keys with these first parts, such as '[\"ann\"]'."
    ),
    click.option(
        "--limit", type=click.IntRange(0), default=50, metavar="N", help="List N rows as text. Default: 50."
    ),
)
_FILTER_OPTIONS = (
    click.option(
        "--where",
        multiple=True,
        metavar="FIELD=VALUE",
        help="Only updates that changed the top-level FIELD to VALUE (JSON or plain text); may be repeated.",
    ),
    click.option("--only", type=click.Choice(KINDS), help="Only changes of this kind."),
)


def window_options(function: Any) -> Any:
    """Add --from, --to, --timeline and the repository."""
    for option in reversed(_WINDOW_OPTIONS):
        function = option(function)
    return function


def selection_options(function: Any) -> Any:
    """Add --table, --prefix, --prefix-json and --limit."""
    for option in reversed(_SELECTION_OPTIONS):
        function = option(function)
    return function


def filter_options(function: Any) -> Any:
    """Add --where and --only."""
    for option in reversed(_FILTER_OPTIONS):
        function = option(function)
    return function


class Window(NamedTuple):
    """The options of `window_options` and `filter_options`, and --prefix-json, as they were given.

    With `is_stopped`, the command itself has opened the store, which therefore cannot upload its log."""

    since: str | None = None
    until: str | None = None
    timeline: str = ""
    repo: str | None = None
    prefix_json: str | None = None
    where: tuple[str, ...] = ()
    only: str | None = None
    is_stopped: bool = False

    @property
    def is_filtered(self) -> bool:
        return bool(self.where or self.only)

    def key_prefix(self, prefix: str) -> str:
        """Return the stored prefix, from --prefix or --prefix-json."""
        if self.prefix_json is None:
            return prefix
        if prefix:
            raise BadInput("--prefix and --prefix-json are mutually exclusive", remedy="give one")
        return tuple_key(self.prefix_json, "--prefix-json")

    def changes(
        self, call: Call, tables: Sequence[str], prefix: str, fields: Sequence[str] = ()
    ) -> RowChanges:
        """Return what a revert undoes: the history if it selects by content, and otherwise the diff."""
        if not self.is_filtered and not fields:
            return self.diff(call, tables, prefix)
        selection = Selection(tables or None, self.key_prefix(prefix))
        return self._read_history(call, selection)

    def diff(self, call: Call, tables: Sequence[str], prefix: str) -> RowChanges:
        prefix = self.key_prefix(prefix)
        since, until = self._bounds()
        if since is None:
            raise BadInput(
                "--from is missing", remedy='name the earlier state, as in --from "15 minutes ago"'
            )
        with self._reading(call) as (files, running, progress):
            env = file_env(files.files)
            changes = diff(env, files, since, until, tables or None, prefix, self.timeline, running, progress)
        return _noted(changes)

    def history(self, call: Call, table: str, key: str | None) -> RowChanges:
        return self._read_history(call, Selection([table], key=key))

    def summary(self, call: Call, table: str, limit: int) -> TableSummary:
        where = parse_conditions(self.where)
        since, until = self._bounds()
        with self._reading(call) as (files, running, progress):
            window = since, until, self.timeline, running
            env = file_env(files.files)
            summary = summarize(
                env, files, table, *window, progress, where=where, only=self.only, limit=limit
            )
        return _noted(summary)

    def _read_history(self, call: Call, selection: Selection) -> RowChanges:
        query = Query(
            selection, Filter(parse_conditions(self.where), self.only), *self._bounds(), self.timeline
        )
        with self._reading(call) as (files, running, progress):
            changes = history(file_env(files.files), files, query._replace(running=running), progress)
        return _noted(changes)

    def _bounds(self) -> tuple[BoundLike | None, BoundLike]:
        """Call this before the upload, so that the log covers every relative time."""
        now_ns = time.time_ns()
        since = None if self.since is None else parse_bound(self.since, now_ns)
        return since, "latest" if self.until is None else parse_bound(self.until, now_ns)

    @contextmanager
    def _reading(self, call: Call) -> Iterator[tuple[RepositoryFiles, str, Progress | None]]:
        """Yield the repository, the timeline of a running store, and the progress bar."""
        running = self._upload_log(call)
        with (
            open_repository(call, self.repo) as files,
            output.progress("reading the repository", quiet=call.quiet) as progress,
            _offering_oldest(),
        ):
            yield files, running, progress

    def _upload_log(self, call: Call) -> str:
        """Have a running store upload its log. Return its timeline, or "" if none runs."""
        cluster = query_cluster(call, call.timeout_s)
        if cluster.refusal is not None:
            raise cluster.refusal
        if self.is_stopped:
            output.remark("warning: the store is stopped, so the repository may lack its newest writes")
            return cluster.timeline
        failure = cluster.failure
        if failure is not None and is_unanswered(failure):
            self._refuse_open_end(failure)
        if cluster.is_running and cluster.timeline.startswith(self.timeline):
            try:
                _upload(call)
            except RefusedByState as error:  # The store does not upload, but wal-receive may.
                failure = error
            except NeumannError as error:
                self._refuse_open_end(error)
                failure = error
        if failure is not None:
            output.remark(f"warning: the repository may lack the newest writes: {failure.message}")
        return cluster.timeline

    def _refuse_open_end(self, error: NeumannError) -> None:
        """Any other bound is refused later, if the repository does not reach it."""
        if self.until in (None, "latest") and not self.timeline:
            raise type(error)(
                f"the store may not have uploaded its newest writes: {error.message}",
                remedy="see neumann-admin status, or give a longer --timeout or an earlier --to",
            ) from error


@contextmanager
def _offering_oldest() -> Iterator[None]:
    """If --from is too early, give the command that starts at the oldest state, but never one that writes."""
    try:
        yield
    except BeyondArchive as error:
        if "oldest" in error.detail:
            error.remedy = f"to start there, run {this_command(since=error.detail['oldest'], confirm=None)}"
        raise


def _noted(result: _Result) -> _Result:
    for note in result.notes:
        output.remark(f"note: {note}")
    return result


def _upload(call: Call) -> None:
    """A flush adds an entry, so the log of an idle store reaches the present. It needs the role backup."""
    try:
        call.node.post("/admin/archive/flush")
    except Forbidden:
        with connect(call) as store:
            store.wait_protected(call.timeout_s)
