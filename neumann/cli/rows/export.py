"""The export command: rows from a running node, from files, or from a point in time in the archive."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import click

from neumann.backends.router import Backends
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
from neumann.cli.rows.node_rows import NodeRows, count
from neumann.env.disk import RealDisk
from neumann.env.streams import private_output
from neumann.errors import BadInput
from neumann.format.times import time_text
from neumann.progress import no_progress
from neumann.recovery.path import CutPoint
from neumann.recovery.plan import Request, plan_restore
from neumann.recovery.restore import restore
from neumann.recovery.targets import parse_target
from neumann.runtime import real_env
from neumann.transfer.export import export_rows
from neumann.transfer.sources import Source, ViewSource


@verb("export")
@click.argument("tables", metavar="TABLE...", nargs=-1, required=True)
@click.option("--prefix", default="", help="Only keys with this prefix.")
@click.option(
    "--csv", "as_csv", is_flag=True, help="Write CSV, for spreadsheets. Also for an --output *.csv."
)
@click.option("--raw", is_flag=True, help="CSV: do not escape text that starts with = + - or @.")
@click.option("--output", "path", metavar="FILE", help="Write to FILE, with mode 0640 or stricter.")
@click.option("--data-dir", metavar="DIR", help="Read the newest snapshot in this directory.")
@click.option("--snapshot", metavar="DIR", help="Read this snapshot.")
@archive_options
@target_options
def export(
    call: Call,
    *,
    tables: tuple[str, ...],
    prefix: str,
    as_csv: bool,
    raw: bool,
    path: str | None,
    **given: Any,
) -> None:
    """Write rows as JSON Lines for import: from a running node, from files, or as of a point in time.

    With --until..., the rows come from the archive (--repo or --wal-dir). The whole store is restored into a
    temporary directory for that, which needs disk space in TMPDIR.

    Each line has table, key, value, revision and time, and for an expiring row its remaining seconds as
    expires_in. Types that JSON lacks are objects with one key: {"$bytes": BASE64}, {"$map": [[KEY, VALUE],
    ...]}, {"$float": "nan"} and {"$ext": [CODE, BASE64]}.

    CSV has a column for each field, and no types: to bring rows back exactly, use JSON Lines. Text that
    starts with = + - or @ gets a leading apostrophe, so that a spreadsheet does not evaluate it; import
    removes it.
    """
    as_csv = as_csv or (path or "").endswith(".csv")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that temporary files are removed
    with (
        _source(call, **given) as source,
        private_output(settings.absolute(path))
        if path is not None
        else contextlib.nullcontext(sys.stdout) as file,
        output.progress("exporting", quiet=call.quiet or path is None) as advance,
    ):
        write = (lambda line: file.write(_for_terminal(line))) if file.isatty() else file.write
        progress = advance or no_progress
        done = export_rows(source, tables, write, prefix=prefix, as_csv=as_csv, raw=raw, progress=progress)
        file.flush()
    if path is not None:
        expiring = f"; {done.expiring:,} of them expire" if done.expiring else ""
        call.show({"rows": done.rows, "file": path}, lambda: f"{count(done.rows)} in {path}{expiring}")


def _for_terminal(line: str) -> str:
    return output.one_line(line[:-1]).replace("\x1b", "\\u001b") + "\n"


@contextlib.contextmanager
def _source(
    call: Call,
    *,
    data_dir: str | None,
    snapshot: str | None,
    archive: ArchiveOptions,
    target: TargetOptions,
) -> Iterator[Source]:
    """Where the rows come from, by the options."""
    if any(target) or any(archive):
        if snapshot is not None:
            raise BadInput("--snapshot and --until are mutually exclusive", remedy="give one")
        with _moment(call, data_dir, archive, target) as source:
            yield source
    elif snapshot is not None and data_dir is not None:
        raise BadInput("--data-dir and --snapshot are mutually exclusive", remedy="give one")
    elif snapshot is not None:
        manifest, view = open_snapshot(settings.absolute(snapshot))
        yield ViewSource(view, manifest.history, manifest.time_ns)
    elif data_dir is not None:
        manifest, view = open_newest(settings.absolute(data_dir))
        made = time_text(manifest.time_ns) if manifest.time_ns else "the beginning"
        call.note(f"snapshot {manifest.snapshot_id} of {made}; later writes are not included")
        yield ViewSource(view, manifest.history, manifest.time_ns)
    else:
        yield NodeRows(call)


@contextlib.contextmanager
def _moment(
    call: Call, data_dir: str | None, archive: ArchiveOptions, target: TargetOptions
) -> Iterator[Source]:
    """The rows at the recovery target, restored into a temporary directory."""
    moment = parse_target(*target[:-1])
    node = find_node(call, NodeOptions(data_dir), needed=False)
    repo, wal_dir = configured_repo(call, archive), local(archive.wal_dir)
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
            jobs=Backends(RealDisk()).parallel_reads(repo, wal_dir),
        )
        cut = asyncio.run(_restore(call, request))
        yield ViewSource(open_newest(request.to)[1], cut.history, max(cut.time_ns, moment.time_ns))


async def _restore(call: Call, request: Request) -> CutPoint:
    signal.signal(signal.SIGINT, signal.default_int_handler)  # asyncio's waits for the end of a replay
    env = real_env()
    try:
        running = ask_archived(call)
        plan = plan_restore(env, replace(request, running=running.timeline if running else ""))
        cut = plan.path.cut
        call.note(f"reading the rows of index {cut.index:,}, {time_text(cut.time_ns)}")
        with output.progress("replaying", quiet=call.quiet) as advance:
            await restore(env, plan, advance)
        return cut
    finally:
        await env.net.close()
        await env.jobs.close()
