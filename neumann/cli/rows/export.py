"""The verb export: the rows of tables, from a server, from files, or from a moment of the archive.

A moment is restored into a scratch directory, by the code of wal-replay, and read from there. The directory
is removed afterwards.
"""

from __future__ import annotations

import asyncio
import contextlib
import csv
import io
import json
import os
import signal
import sys
import tempfile
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any, Protocol, TextIO

import click

from neumann.backends.router import is_elsewhere
from neumann.cli import output, settings
from neumann.cli.call import Call, verb
from neumann.cli.directories import (
    ArchiveOptions,
    NodeOptions,
    TargetOptions,
    archive_options,
    ask_archived,
    configured_repo,
    find_node,
    local,
    target_options,
)
from neumann.cli.offline import open_newest, open_snapshot
from neumann.cli.rows import many
from neumann.errors import BadInput, NotFound
from neumann.format import values
from neumann.format.command import prefix_end, row_key, split_row_key
from neumann.format.times import time_text
from neumann.recovery.plan import Request, plan_restore
from neumann.recovery.restore import restore
from neumann.recovery.targets import parse_target
from neumann.runtime import real_env
from neumann.store.view import View

_JOBS = 4
"""How many files of a distant archive are fetched at the same time."""


class _Rows(Protocol):
    """Where the rows come from. A row is a dict with key, value (as JSON has it), revision and time."""

    def tables(self) -> list[str]: ...

    def rows(self, table: str, prefix: str) -> Iterator[many.Row]: ...


class _OfServer:
    def __init__(self, call: Call) -> None:
        self._call = call

    def tables(self) -> list[str]:
        return list(self._call.node.get("/kv").body["tables"])

    def rows(self, table: str, prefix: str) -> Iterator[many.Row]:
        for page in many.pages(self._call, table, prefix):
            yield from page


class _OfFiles:
    def __init__(self, view: View) -> None:
        self._view = view

    def tables(self) -> list[str]:
        return self._view.tables()

    def rows(self, table: str, prefix: str) -> Iterator[many.Row]:
        start = row_key(table, prefix)
        for run in self._view.runs(start, prefix_end(start)):
            for row, packed, revision, time_ns in zip(*run, strict=True):
                assert packed is not None, "a view has no deleted rows"
                value, time = values.to_json(packed), time_text(time_ns)
                yield {"key": split_row_key(row)[1], "value": value, "revision": revision, "time": time}


@verb("export")
@click.argument("tables", metavar="TABLE...", nargs=-1, required=True)
@click.option("--prefix", default="", help="Only keys with this prefix.")
@click.option(
    "--csv", "as_csv", is_flag=True, help="Write CSV, for spreadsheets. Also for an --output *.csv."
)
@click.option("--output", "path", metavar="FILE", help="Write to FILE instead of the terminal.")
@click.option("--data-dir", metavar="DIR", help="Read the newest snapshot in this directory.")
@click.option("--snapshot", metavar="DIR", help="Read this snapshot.")
@archive_options
@target_options
def export(
    call: Call, *, tables: tuple[str, ...], prefix: str, as_csv: bool, path: str | None, **given: Any
) -> None:
    """Write rows as JSON Lines, for import: from a server, from files, or as they were at a moment.

    With --until..., the rows are those of that moment in the archive (--repo or --wal-dir). The whole store
    is restored into a scratch directory for that. It needs room where TMPDIR is, and is removed afterwards.

    Each line has table, key, value, revision and time. What JSON lacks is an object with one key: bytes are
    {"$bytes": BASE64}, a map with keys that are no text is {"$map": [[KEY, VALUE], ...]}, and there are
    {"$float": "nan"} and {"$ext": [CODE, BASE64]}. import reads all of them, and whole numbers of any size.

    CSV has a column for each field of the values, and no types: to bring rows back, use JSON Lines.
    """
    is_csv = as_csv or (path or "").endswith(".csv")
    if is_csv and len(tables) > 1:
        raise BadInput("CSV has room for one table", remedy="export one at a time, or as JSON Lines")
    with _source(call, **given) as source, _target(path) as file:
        rows = _rows_of(source, tables, prefix)
        lines = _csv_lines(rows) if is_csv else (f"{json.dumps(row, ensure_ascii=False)}\n" for row in rows)
        with output.progress("exporting", quiet=call.quiet or path is None) as advance:
            count = 0
            for count, line in enumerate(lines, 1 - is_csv):
                file.write(line)
                if advance is not None:
                    advance(count, output.UNKNOWN)
    if path is not None:
        call.show({"rows": count, "file": path}, lambda: f"{many.count(count)} in {path}")


def _rows_of(source: _Rows, tables: tuple[str, ...], prefix: str) -> Iterator[many.Row]:
    """The rows of these tables. NotFound if one has none: its name may be misspelt."""
    for table in tables:
        row = None
        for row in source.rows(table, prefix):
            yield {"table": table, **row}
        if row is None:
            there = ", ".join(map(output.one_line, source.tables())) or "none"
            what = f"{table} has no row" + (f" with the prefix {prefix!r}" if prefix else "")
            raise NotFound(what, remedy=f"tables there: {there}")


def _csv_lines(rows: Iterable[many.Row]) -> Iterator[str]:
    """A header and the rows. All fields are known only at the end, so the rows wait in a file."""
    columns: dict[str, None] = {}
    with tempfile.TemporaryFile("w+", encoding="utf-8") as waiting:
        for row in rows:
            value = row["value"]
            fields = value if isinstance(value, dict) and not values.looks_tagged(value) else {"value": value}
            if "key" in fields:
                what = f"{row['table']}/{row['key']} has a field named key, and CSV has that column already"
                raise BadInput(what, remedy="export JSON Lines: leave out --csv")
            columns.update(dict.fromkeys(fields))
            waiting.write(f"{json.dumps([row['key'], fields])}\n")
        waiting.seek(0)
        yield _csv_line(["key", *columns])
        for line in waiting:
            key, fields = json.loads(line)
            yield _csv_line([key, *(_cell(fields.get(name)) for name in columns)])


def _csv_line(cells: Iterable[str]) -> str:
    line = io.StringIO()
    csv.writer(line, lineterminator="\n").writerow(cells)
    return line.getvalue()


def _cell(value: object) -> str:
    if value is None or isinstance(value, str):
        return value or ""
    return json.dumps(value, ensure_ascii=False)


@contextlib.contextmanager
def _target(path: str | None) -> Iterator[TextIO]:
    """The terminal, or a file that appears when it is complete."""
    if path is None:
        yield sys.stdout
        sys.stdout.flush()
        return
    found = os.path.realpath(settings.absolute(path))
    if os.path.exists(found) and not os.path.isfile(found):  # a pipe, or /dev/null
        with open(found, "w", encoding="utf-8") as file:
            yield file
        return
    building = f"{found}.tmp"
    try:
        with open(building, "w", encoding="utf-8", newline="") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        os.replace(building, found)
    except BaseException:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(building)
        raise


@contextlib.contextmanager
def _source(
    call: Call,
    *,
    data_dir: str | None,
    snapshot: str | None,
    archive: ArchiveOptions,
    target: TargetOptions,
) -> Iterator[_Rows]:
    """Where the rows come from, by the options."""
    if any(target) or any(archive):
        if snapshot is not None:
            raise BadInput("--snapshot is a moment of its own", remedy="leave out --snapshot, or --until")
        with _moment(call, data_dir, archive, target) as directory:
            yield _OfFiles(open_newest(directory)[1])
    elif snapshot is not None and data_dir is not None:
        raise BadInput("--data-dir and --snapshot exclude each other", remedy="give one")
    elif snapshot is not None:
        yield _OfFiles(open_snapshot(settings.absolute(snapshot))[1])
    elif data_dir is not None:
        manifest, view = open_newest(settings.absolute(data_dir))
        made = time_text(manifest.time_ns) if manifest.time_ns else "the beginning"
        call.note(f"snapshot {manifest.snapshot_id} of {made}; what was written since is not in it")
        yield _OfFiles(view)
    else:
        yield _OfServer(call)


@contextlib.contextmanager
def _moment(
    call: Call, data_dir: str | None, archive: ArchiveOptions, target: TargetOptions
) -> Iterator[str]:
    """A scratch directory with the whole store as it was at the target, while the `with` block runs."""
    moment = parse_target(*target[:-1])
    node = find_node(call, NodeOptions(data_dir), needed=False)
    repo, wal_dir = configured_repo(call, archive), local(archive.wal_dir)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # it would leave the directory behind
    with tempfile.TemporaryDirectory(prefix="neumann-export-") as scratch:
        request = Request(
            moment,
            node.data_dir,
            node.node_id,
            node.address,
            repo=repo,
            wal_dir=wal_dir,
            snapshot_dir=local(archive.snapshot_dir),
            timeline=target.timeline,
            to=f"{scratch}/data",
            as_new_cluster=True,
            jobs=_JOBS if is_elsewhere(repo) or is_elsewhere(wal_dir) else 1,
        )
        asyncio.run(_restore(call, request))
        yield request.to


async def _restore(call: Call, request: Request) -> None:
    signal.signal(signal.SIGINT, signal.default_int_handler)  # asyncio's waits for the end of a replay
    env = real_env()
    try:
        running = ask_archived(call)
        plan = plan_restore(env, replace(request, running=running.timeline if running else ""))
        cut = plan.path.cut
        call.note(f"reading the rows of index {cut.index:,}, {time_text(cut.time_ns)}")
        with output.progress("replaying", quiet=call.quiet) as advance:
            await restore(env, plan, advance)
    finally:
        await env.net.close()
        await env.jobs.close()
