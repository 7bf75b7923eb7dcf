"""wal-replay (alias backup-restore): restore a node's directory to a point in time, or print the plan."""

from __future__ import annotations

import signal
import sys
from collections.abc import Coroutine, Mapping
from dataclasses import replace
from typing import Any

import click

from neumann.backends.router import Backends
from neumann.cli import output
from neumann.cli.call import Call, verb
from neumann.cli.directories import (
    archive_options,
    ask_archived,
    changing,
    configured_repo,
    find_node,
    give_to_owner,
    if_log_end_option,
    local,
    node_options,
    place_name,
    target_options,
)
from neumann.env import Env
from neumann.env.disk import RealDisk
from neumann.errors import Corrupt, NeumannError
from neumann.format import frame as frame_format
from neumann.format.command import BATCH, DELETE, OPEN, PUT, decode_body
from neumann.format.frame import Frame, FrameDamaged, FrameHeader, Kind
from neumann.format.restored import Restored
from neumann.format.segment import SEGMENT_HEADER_BYTES
from neumann.format.times import time_text
from neumann.node.judgment import after_beginning
from neumann.progress import Progress
from neumann.recovery.catalog import Catalog, SegmentFile
from neumann.recovery.coverage import Archived, check_end, check_rows, other_rows
from neumann.recovery.plan import Plan, Request, check_place, plan_restore
from neumann.recovery.restore import RestoreReport, restore
from neumann.recovery.targets import TargetKind, parse_target
from neumann.runtime import file_env, real_env

_JOBS = 4
_OPERATIONS = {PUT: "put", DELETE: "delete"}


@verb("wal-replay", "backup-restore")
@archive_options
@node_options
@target_options
@click.option(
    "--to", metavar="DIR", help="Restore to this new directory, and leave the data directory as it is."
)
@click.option(
    "--dry-run", is_flag=True, help="Read everything that is needed and print the plan. Change nothing."
)
@click.option(
    "--as-new-cluster",
    is_flag=True,
    help="Make a clone: a new cluster id, no peers, no archiving before archive-check --begin.",
)
@click.option("--delta", is_flag=True, help="Copy only the tables that the data directory lacks.")
@click.option("--start-paused", is_flag=True, help="Refuse writes until resume-writes, for at most 24 hours.")
@click.option(
    "--jobs",
    type=click.IntRange(1, 64),
    metavar="N",
    help="Log files to fetch at the same time. Default 4, and 1 from a local directory.",
)
@click.option(
    "--index-jump",
    type=click.IntRange(1),
    metavar="N",
    help="Gap between the last old index and the first new one.",
)
@click.option(
    "--include-tail",
    metavar="DIR",
    help="After the archive, replay the log of this stopped node, committed or not.",
)
@click.option("--again", is_flag=True, help="Restore again, even if this target was restored here before.")
@if_log_end_option
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
def wal_replay(call: Call, *, dry_run: bool, yes: bool, **given: Any) -> None:
    """Restore an archive (--repo or --wal-dir) to a time, an index or a name (--until...).

    Stop the server first. The old state of the data directory goes to aside/.

    Exits 0 if the target is reached, 3 if it is outside the archive, 4 for a gap, 5 for damage, 6 for
    another cluster or timeline, 7 if the directory or the cluster is in use, 8 if a place can't be reached,
    has no room or has changed meanwhile, 9 if the state forbids it, and 10 if a place is missing, or has no
    log although the log was archived.
    """
    request = _request(call, dry_run=dry_run, **given)
    with changing(request.root):
        facts, report = _run(call, request, dry_run, yes)
    if report is None:
        text = "\n".join([*plan_lines(facts), "the same command without --dry-run will reach this point"])
        call.show({"dry_run": True, "plan": facts}, lambda: text)
        return
    give_to_owner(request.root)
    done = _report_facts(report)
    call.show({"dry_run": False, "plan": facts, "restored": done}, lambda: _report_text(report, request))
    if request.is_proof and not report.already:
        _compare_rows(call, facts, report.restored)


def _request(call: Call, *, dry_run: bool, **given: Any) -> Request:
    target, timeline = parse_target(*given["target"][:-1]), given["target"].timeline
    needed = not dry_run and not given["to"]
    archive, wal_dir = given["archive"], local(given["archive"].wal_dir)
    repo = configured_repo(call, archive)
    is_distant = Backends(RealDisk()).parallel_reads(repo, wal_dir) > 1
    place = find_node(call, given["node"], needed=needed)
    return Request(
        target,
        place.data_dir,
        place.node_id,
        place.address,
        {} if given["as_new_cluster"] else place.peers,
        repo=repo,
        wal_dir=wal_dir,
        snapshot_dir=local(archive.snapshot_dir),
        include_tail=local(given["include_tail"]),
        timeline=timeline,
        to=place_name(given["to"]),
        block_bytes=place.config.store.block_bytes,
        segment_bytes=place.config.wal.segment_bytes_max,
        index_jump=given["index_jump"],
        as_new_cluster=given["as_new_cluster"],
        start_paused=given["start_paused"],
        delta=given["delta"],
        again=given["again"],
        if_log_end=given["if_log_end"],
        jobs=given["jobs"] or (_JOBS if is_distant else 1),
    )


def _run(
    call: Call, request: Request, dry_run: bool, yes: bool
) -> tuple[dict[str, Any], RestoreReport | None]:
    env = file_env()
    said = ask_archived(call) if dry_run or request.is_proof else None
    plan = plan_restore(env, replace(request, running=said.timeline if said else ""))
    if dry_run:
        check_place(env, plan)
    if said is not None and request.target.kind is TargetKind.LATEST and not request.timeline:
        _compare(said, plan)
    is_asked = bool(plan.set_aside_bytes) and sys.stdin.isatty() and not yes
    if dry_run or is_asked:
        plan.prefetcher.close()
    facts = plan_facts(plan)
    if dry_run:
        return facts, None
    for line in plan_lines(facts):
        call.note(line)
    if is_asked:
        call.confirm("Go on?", yes)
    return facts, _carry_out(env, plan, call)


def _compare(said: Archived, plan: Plan) -> None:
    """A dry run, and a restore beside the running cluster, prove that the archive is good. ArchiveGap if it
    ends before what that cluster has archived, WrongHistory if it has other rows. A restore along another
    timeline proves nothing about that."""
    request, cut = plan.request, plan.path.cut
    others = {str(timeline) for timeline in plan.catalog.histories} - {str(cut.history.timeline)}
    if said.cluster_id == cut.history.cluster_id and said.timeline not in others:
        place = request.repo or request.wal_dir
        check_end(place, said, str(cut.history.timeline), cut.index)
        check_rows(place, plan.catalog, said)


def _compare_rows(call: Call, facts: Mapping[str, Any], restored: Restored) -> None:
    """WrongHistory if the running cluster has other rows. Nothing is compared if it has written since."""
    if call.admin is None and call.config is None:
        return
    try:
        stats = call.node.get("/admin/stats").body
        status = call.node.get("/admin/status").body
    except NeumannError:
        return
    if "cluster_id" not in status:
        return
    archive, line = status["archive"], (status["cluster_id"], status["timeline"])
    is_same_moment = archive["through"] == restored.reached_index <= stats["index"]
    if (
        line != (facts["cluster_id"], facts["cut"]["timeline"])
        or not is_same_moment
        or archive["lag_entries"]
    ):
        return
    if stats["content_digest"] != restored.digest.hex():
        here = f"{output.count(restored.rows)} rows were restored, and they are not the "
        raise other_rows(
            f"{here}{output.count(stats['total_entries'])} of the cluster", restored.reached_index
        )
    call.note(f"the running cluster has the same {output.count(restored.rows)} rows")


def _carry_out(env: Env, plan: Plan, call: Call) -> RestoreReport:
    """Without peers to ask, the restore waits for nothing. Then it needs no event loop, and asyncio, which
    takes as long to load as a small restore, is left out."""
    with output.progress("replaying", quiet=call.quiet) as advance:
        if plan.request.peers and not plan.request.is_proof:
            import asyncio

            return asyncio.run(_with_network(plan, call, advance))
        return _without_waiting(restore(env, plan, advance))


async def _with_network(plan: Plan, call: Call, advance: Progress | None) -> RestoreReport:
    signal.signal(signal.SIGINT, signal.default_int_handler)  # asyncio's waits for the end of a replay
    env = real_env(call.tls)
    try:
        return await restore(env, plan, advance)
    finally:
        await env.net.close()
        await env.jobs.close()


def _without_waiting(work: Coroutine[Any, Any, RestoreReport]) -> RestoreReport:
    try:
        work.send(None)
    except StopIteration as end:
        report: RestoreReport = end.value
        return report
    raise AssertionError("a restore without peers waits for something")


def describe_command(command: object) -> str:
    """`put cities/berlin`, `batch of 3 rows, cities/*`, or `an entry that changes nothing`."""
    match command:
        case (op, str() as table, str() as key, _, _, _, _) if op in (PUT, DELETE):
            return f"{_OPERATIONS[op]} {table}/{key}"
        case (op, _, _, _, _, _, tuple() as rows) if op == BATCH and rows:
            tables = sorted({str(row[1]) for row in rows if isinstance(row, tuple) and len(row) > 1})
            return f"batch of {len(rows)} rows, {', '.join(f'{table}/*' for table in tables)}"
        case (op, "", "", None, 0, 0, None) if op == OPEN:
            return "a client session is opened"
    return "an entry that changes nothing"


def describe_entry(catalog: Catalog, segment: SegmentFile, header: FrameHeader, index: int) -> str:
    """What the entry `index` of that frame does. An entry after the cut may be damaged."""
    if header.kind is not Kind.DATA:
        return header.kind.name.lower()
    try:
        frame = _frame(catalog, segment, header)
    except FrameDamaged as error:
        return f"unreadable: {error.message}"
    commands = decode_body(frame.body)
    place = index - header.first_index
    if commands is None or not 0 <= place < len(commands):
        return "an entry that changes nothing"
    return describe_command(commands[place])


def plan_facts(plan: Plan) -> dict[str, Any]:
    """The plan as values for JSON. Times are in ISO 8601 with milliseconds, and in nanoseconds."""
    request, catalog, path = plan.request, plan.catalog, plan.path
    manifest, cut = path.snapshot.manifest, path.cut
    facts: dict[str, object] = {
        "target": path.target.text,
        "cluster_id": cut.history.cluster_id.hex(),
        "snapshot": {
            "kind": path.snapshot.kind,
            "id": manifest.snapshot_id,
            "index": manifest.point.index,
            "time": time_text(manifest.time_ns),
            "directory": path.snapshot.directory,
            "timeline": str(manifest.history.timeline),
        },
        "log": {
            "first_index": path.parts[0].after_index + 1 if path.parts else 0,
            "last_index": path.parts[-1].through_index if path.parts else 0,
            "files": [part.segment.path for part in path.parts],
            "bytes": path.log_bytes,
            "entries": path.entries,
        },
        "cut": {
            "index": cut.index,
            "time": time_text(cut.time_ns),
            "time_ns": cut.time_ns,
            "timeline": str(cut.history.timeline),
            "inside_frame": cut.next_frame is not None and cut.next_frame == cut.last_frame,
        },
        "taken": None,
        "not_taken": None,
        "as_new_cluster": request.as_new_cluster,
        "becomes": path.seen.number + 1,
        "sole_voter": request.node_id,
        "set_aside_bytes": plan.set_aside_bytes,
        "needed_bytes": plan.needed_bytes,
        "free_bytes": plan.free_bytes,
        "notes": list(plan.notes),
    }
    if cut.last_frame is not None:
        segment, header = cut.last_frame
        facts["taken"] = _entry_facts(catalog, segment, header, min(cut.index, header.last_index))
    if cut.next_frame is not None:
        segment, header = cut.next_frame
        facts["not_taken"] = _entry_facts(catalog, segment, header, max(cut.index + 1, header.first_index))
    return facts


def plan_lines(facts: dict[str, Any]) -> list[str]:
    """The plan for a person."""
    snapshot, log = facts["snapshot"], facts["log"]
    begin = f"{snapshot['index']:,}  {snapshot['time']}  timeline {snapshot['timeline']}"
    if not snapshot["index"]:
        begin = "none is needed: the log begins with the first entry"
    lines = [f"snapshot   {begin}"]
    if files := log["files"]:
        count = f"{len(files)} file{'s' if len(files) > 1 else ''}"
        lines.append(
            f"log        {log['first_index']:,}..{log['last_index']:,}  {count}, "
            f"{_log_size(log['bytes'])}, every byte checked, no gap"
        )
    else:
        lines.append("log        none is needed")
    for title, key in (("cut after", "taken"), ("not taken", "not_taken")):
        if entry := facts[key]:
            lines.append(f"{title}  {entry['index']:,}  {entry['time']}  {entry['what']}")
    if facts["cut"]["inside_frame"]:
        lines.append("           both were proposed together: the cut is inside of one frame of the log")
    becomes = "a new cluster, timeline 1" if facts["as_new_cluster"] else f"timeline {facts['becomes']}"
    lines.append(f"becomes    {becomes}, sole voter {facts['sole_voter']}")
    sizes = f"needs {output.size(facts['needed_bytes'])}, {output.size(facts['free_bytes'])} free"
    if facts["set_aside_bytes"]:
        lines.append(f"sets aside raft/ store/ -> aside/ ({output.size(facts['set_aside_bytes'])}; {sizes})")
    else:
        lines.append(f"sets aside nothing ({sizes})")
    return lines + [f"note       {note}" for note in facts["notes"]]


def _entry_facts(
    catalog: Catalog, segment: SegmentFile, header: FrameHeader, index: int
) -> dict[str, object]:
    return {
        "index": index,
        "time": time_text(header.time_ns),
        "time_ns": header.time_ns,
        "what": describe_entry(catalog, segment, header, index),
    }


def _log_size(count: int) -> str:
    """Always with one decimal above 1 KB, unlike `output.size`."""
    size = float(count)
    for unit in ("B", "KB", "MB"):
        if size < 1000:
            return f"{size:.0f} {unit}" if unit == "B" else f"{size:.1f} {unit}"
        size /= 1000
    return f"{size:.1f} GB"


def _frame(catalog: Catalog, segment: SegmentFile, header: FrameHeader) -> Frame:
    data = catalog.read(segment)
    offset = SEGMENT_HEADER_BYTES
    while offset < len(data):
        found = frame_format.decode_header(data, offset)
        if found.first_index == header.first_index:
            return frame_format.decode(data, offset)
        offset += found.frame_bytes
    raise Corrupt(f"{segment.path}: entry {header.first_index} is gone since the plan was made")


def _report_facts(report: RestoreReport) -> dict[str, Any]:
    restored = report.restored
    return {
        "already": report.already,
        "has_gone_on": report.has_gone_on,
        "index": restored.reached_index,
        "time": time_text(restored.reached_time_ns),
        "rows": restored.rows,
        "content_digest": restored.digest.hex(),
        "timeline": str(restored.timeline),
        "base_index": restored.base_index,
        "entries": report.entries,
        "seconds": round(report.seconds, 3),
        "copied_bytes": report.copied_bytes,
        "aside": report.adopted.aside_id if report.adopted else "",
        "silent": list(report.silent),
    }


def _report_text(report: RestoreReport, request: Request) -> str:
    restored, root = report.restored, request.root
    if report.has_gone_on:
        return (
            f"already restored: {root} was brought to this point at {_made(restored)}, and has gone on "
            f"since, to index {output.count(report.end_index)}; nothing was changed. --again restores it anew"
        )
    if report.already:
        return f"already restored: {root} is at this point since {_made(restored)}; nothing was changed"
    assert report.adopted is not None
    cluster, following = "", after_beginning(request.node_id, request.peers)
    if report.silent:
        following += (
            f"\nbut        {', '.join(report.silent)} did not answer. If they serve now, and this node can't "
            "see it, they keep running, and this node gives way"
        )
    if request.as_new_cluster:
        cluster = f"cluster {report.adopted.base.history.cluster_id.hex()}, "
        following = "start this node: a cluster of its own. It archives nothing before archive-check --begin"
    lines = [
        f"restored   {output.count(restored.reached_index)}  {time_text(restored.reached_time_ns)}",
        f"holds      {output.count(restored.rows)} rows, content digest {restored.digest.hex()}",
        f"is now     {cluster}timeline {restored.timeline}, index {output.count(restored.base_index)}, "
        f"sole voter {request.node_id}",
        f"took       {report.seconds:.1f} s for {output.count(report.entries)} entries",
    ]
    if report.adopted.aside_id:
        lines.append(f"set aside  {root}/aside/{report.adopted.aside_id}")
    return "\n".join([*lines, f"next       {following}"])


def _made(restored: Restored) -> str:
    return time_text(restored.made_ns, 3)
