"""restore (also wal-replay, backup-restore): restore a data directory to a point in time."""

from __future__ import annotations

import gc
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import click

from neumann.backup.files.repository import RepositoryFiles
from neumann.backup.restore.coverage import NO_CLUSTER, ClusterView, compare_restored
from neumann.backup.restore.destination import Destination, RestorePlan
from neumann.backup.restore.entries import EntrySummary, entries_around
from neumann.backup.restore.execute import RestoreReport, execute_plan
from neumann.backup.restore.make_latest import require_repeatable, upload_history
from neumann.backup.restore.notes import warnings_in
from neumann.backup.restore.peers import PeerReplies, query_peers
from neumann.backup.restore.plan import Request
from neumann.backup.restore.prepare import planned_restore
from neumann.backup.restore.preview import forecast_restore
from neumann.backup.restore.roster import Roster, roster_of_restore
from neumann.cli import output
from neumann.cli.call import Call, subcommand
from neumann.cli.options import (
    NodeOptions,
    archive_options,
    changing,
    find_node,
    if_log_end_option,
    local,
    node_options,
    open_archive,
    query_cluster,
    resolve_location,
    source_repo,
    target_options,
)
from neumann.cli.peer_names import NameWarnings
from neumann.env import Env
from neumann.env.owner import give_to_owner
from neumann.errors import ConfigError, NeumannError
from neumann.format.counts import counted, entry_count, row_count
from neumann.format.restored import Restored
from neumann.format.times import time_text
from neumann.node.discovery.quorum_loss import steps_after_bootstrap
from neumann.remedy import admin_command
from neumann.runtime import file_env


@subcommand("restore", "wal-replay", "backup-restore")
@click.argument("backup", metavar="[BACKUP]", required=False)
@archive_options
@node_options
@target_options
@click.option(
    "--to", metavar="DIR", help="Restore to this new directory, and leave the data directory as it is."
)
@click.option(
    "--dry-run",
    is_flag=True,
    help="Read everything that is needed, and print the plan and what would refuse it. Change nothing.",
)
@click.option(
    "--as-new-cluster",
    is_flag=True,
    help="Create a clone: a new cluster id, no peers, no archiving before archive-check --begin.",
)
@click.option("--delta", is_flag=True, help="Copy only the table files that the data directory lacks.")
@click.option("--start-paused", is_flag=True, help="Refuse writes until resume-writes, for at most 24 hours.")
@click.option(
    "--jobs",
    type=click.IntRange(1, 64),
    metavar="N",
    help="Log files to fetch at the same time. Default 16, and 1 from a local directory.",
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
@click.option(
    "--make-latest",
    is_flag=True,
    help="Record the restore in the repository, so that a start without a volume continues from it.",
)
@click.option("--again", is_flag=True, help="Restore again, even if this target was restored here before.")
@if_log_end_option
@click.option(
    "--yes", is_flag=True, help="Do not ask before old state is set aside. Only a terminal is asked."
)
def wal_replay(call: Call, *, dry_run: bool, yes: bool, make_latest: bool, **options: Any) -> None:
    """Restore an archive (--repo or --wal-dir) to a time, an index or a name (--until...), or to a BACKUP.

    Stop the server first. The old state of the data directory goes to aside/.

    `latest` has two meanings. `--until latest` restores the end of the archived log. As a BACKUP, `latest` is
    the complete backup with the highest index, without the log after it. The restore then warns of later
    writes, of a lost later backup and of conflicting timelines, and if backup-verify means another backup.

    Exits 0 if the target is reached, 3 if it is outside the archive, 4 for a gap, 5 for corruption, 6 for
    another cluster or timeline, 7 if the directory or the cluster is in use or `peers` is out of date, 8 if a
    location is unreachable, full or was modified concurrently, 9 if the state forbids it, and 10 if a
    location is missing, or has no log although the log was archived.
    """
    request, destination = _parse(call, dry_run=dry_run, **options)
    with changing(destination.root), open_archive(call, request.repo) as (files, repository):
        env = file_env(files)
        cluster = _query_cluster(call, dry_run) if dry_run or destination.is_restore_test else NO_CLUSTER
        with planned_restore(
            env, request, destination, repository, cluster=cluster, dry_run=dry_run, make_latest=make_latest
        ) as plan:
            if make_latest:
                require_repeatable(plan)
            if dry_run:
                _preview(call, env, plan, options["node"], cluster, repository if make_latest else None)
                return
            summary, report = _run(call, env, plan, yes)
        give_to_owner(destination.root)
        if make_latest and repository is not None:
            upload_history(env.disk, report, repository)
            call.note(f"recorded timeline {report.restored.timeline} in {repository.location}")
    done = _report_json(report)
    call.show(
        {"dry_run": False, "plan": summary, "restored": done}, lambda: _report_text(report, destination)
    )
    if destination.is_restore_test and not report.already:
        _compare_rows(call, summary, report.restored)


def _parse(call: Call, *, dry_run: bool, **options: Any) -> tuple[Request, Destination]:
    target, timeline = options["target"].parse(options["backup"]), options["target"].timeline
    needed = not dry_run and not options["to"]
    archive, wal_dir = options["archive"], local(options["archive"].wal_dir)
    repo = source_repo(call, archive, options["node"].data_dir)
    config = find_node(call, options["node"], needed=needed)
    request = Request(
        target,
        repo=repo,
        wal_dir=wal_dir,
        snapshot_dir=local(archive.snapshot_dir),
        include_tail=local(options["include_tail"]),
        data_dir=config.node.data_dir,
        timeline=timeline,
        block_bytes=config.store.block_bytes,
        jobs=options["jobs"] or 0,
    )
    return request, Destination.of(
        config,
        to=resolve_location(options["to"]),
        index_jump=options["index_jump"],
        as_new_cluster=options["as_new_cluster"],
        start_paused=options["start_paused"],
        delta=options["delta"],
        again=options["again"],
        if_log_end=options["if_log_end"],
    )


def _preview(
    call: Call,
    env: Env,
    plan: RestorePlan,
    node: NodeOptions,
    cluster: ClusterView,
    make_latest_in: RepositoryFiles | None,
) -> None:
    """Print the result of a dry run."""
    roster = roster_of_restore(env.disk, plan)
    summary = plan_json(plan, roster.notes)
    refusal: NeumannError | None
    why_skipped = ""
    try:
        find_node(call, node, needed=not plan.destination.to)
    except ConfigError as error:
        refusal = ConfigError(
            error.message, remedy=f"{error.remedy}; or restore to a new directory with --to DIR"
        )
    else:
        refusal, why_skipped = forecast_restore(
            env, plan, outdated_peers=roster.refusal, make_latest_in=make_latest_in
        )
    lines = plan_lines(summary)
    if cluster.is_running and not plan.destination.is_restore_test:
        lines.append("first      stop this node and its peers: the restore is refused while they serve")
    outcome = f"be refused: {refusal}" if refusal else "reach this point"
    if why_skipped:
        remedy = "name a new directory" if plan.destination.to else "--again repeats the restore"
        outcome = f"change nothing: {why_skipped}; {remedy}"
        summary["notes"].append(f"the restore will {outcome}")
    lines.append(f"the same command without --dry-run will {outcome}")
    refused = refusal and {"error": refusal.message, "code": refusal.code, "remedy": refusal.remedy}
    call.show({"dry_run": True, "plan": summary, "refusal": refused}, lambda: "\n".join(lines))


def _run(call: Call, env: Env, plan: RestorePlan, yes: bool) -> tuple[dict[str, Any], RestoreReport]:
    roster = roster_of_restore(env.disk, plan)
    summary = plan_json(plan, roster.notes)
    for line in plan_lines(summary):
        call.note(line)
    if call.quiet:
        for warning in warnings_in(summary["notes"]):
            output.remark(warning)
    warnings = NameWarnings(roster.addresses)
    if plan.set_aside_bytes and sys.stdin.isatty() and not yes:
        warnings.check(roster.addresses)
        call.confirm("Continue?", yes)
    report = _execute(env, plan, roster, call, warnings)
    if report.plan.path.snapshot != plan.path.snapshot:  # the printed snapshot could not be copied
        summary = plan_json(report.plan, roster.notes)
        for line in plan_lines(summary):
            call.note(line)
    return summary, report


def _query_cluster(call: Call, dry_run: bool) -> ClusterView:
    """A proxy that reaches no node counts as a cluster that is down, which must not prevent its restore."""
    cluster = query_cluster(call)
    if cluster.failure is None:
        return cluster
    from neumann.cli.http_client import is_gateway_error  # a restore that names no node does not load it

    if not is_gateway_error(cluster.failure):
        return cluster
    if dry_run:  # After a restore, `_compare_rows` tries again, and reports the result.
        call.note(f"not compared with the running cluster: {cluster.failure.message}")
    return NO_CLUSTER


def _compare_rows(call: Call, summary: Mapping[str, Any], restored: Restored) -> None:
    """WrongHistory if the running cluster has other rows. Nothing is compared if it has written since."""
    if call.admin is None and call.config is None:
        return
    try:
        stats = call.node.get("/admin/stats").body
        status = call.status()
    except NeumannError as error:
        call.note(f"not compared with the running cluster: {error.message}")
        return
    if compare_restored(restored, summary["cluster_id"], summary["cut"]["timeline"], status, stats):
        call.note(f"the running cluster has the same {row_count(restored.rows)}")


def _execute(
    env: Env, plan: RestorePlan, roster: Roster, call: Call, warnings: NameWarnings
) -> RestoreReport:
    """asyncio takes as long to import as a small restore, so it is left out if there are no peers to
    query."""
    gc.disable()  # a replay creates no cycles, and the search for them takes a quarter of its time
    try:
        with output.progress("replaying", quiet=call.quiet) as progress:
            if not roster.addresses:
                return execute_plan(env, plan, progress)
            import asyncio

            return execute_plan(env, plan, progress, asyncio.run(_query_peers(plan, roster, call, warnings)))
    finally:
        gc.enable()


async def _query_peers(plan: RestorePlan, roster: Roster, call: Call, warnings: NameWarnings) -> PeerReplies:
    from neumann.env.net import PatientNet
    from neumann.env.tls import tls_of

    # Peers accept only a node's certificate, not a token.
    net = PatientNet(tls_of(call.config.security) if call.config is not None else None, warnings.warn)
    try:
        return await query_peers(net, roster, plan.path.cut.history.cluster_id)
    finally:
        await net.close()


def plan_json(plan: RestorePlan, more_notes: Sequence[str] = ()) -> dict[str, Any]:
    """The plan as values for JSON. Times are in ISO 8601 with milliseconds, and in nanoseconds."""
    destination, catalog, path = plan.destination, plan.catalog, plan.path
    manifest, cut = path.snapshot.manifest, path.cut
    taken, not_taken = entries_around(catalog, cut)
    return {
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
        "taken": _entry_json(taken),
        "not_taken": _entry_json(not_taken),
        "as_new_cluster": destination.as_new_cluster,
        "becomes": path.seen.number + 1,
        "sole_voter": destination.node_id,
        "set_aside_bytes": plan.set_aside_bytes,
        "needed_bytes": plan.needed_bytes,
        "free_bytes": plan.free_bytes,
        "notes": [*plan.notes, *more_notes],
    }


def plan_lines(summary: dict[str, Any]) -> list[str]:
    """The plan as text."""
    snapshot, log = summary["snapshot"], summary["log"]
    begin = f"{snapshot['index']:,}  {snapshot['time']}  timeline {snapshot['timeline']}"
    if not snapshot["index"]:
        begin = "none is needed: the log starts with the first entry"
    lines = [f"snapshot   {begin}"]
    if files := log["files"]:
        lines.append(
            f"log        {log['first_index']:,}..{log['last_index']:,}  {counted(len(files), 'file')}, "
            f"{output.size(log['bytes'])}, every byte checked, no gap"
        )
    else:
        lines.append("log        none is needed")
    for title, key in (("cut after", "taken"), ("not taken", "not_taken")):
        if entry := summary[key]:
            lines.append(f"{title}  {entry['index']:,}  {entry['time']}  {entry['what']}")
    if summary["cut"]["inside_frame"]:
        lines.append("           both were proposed together: the cut is inside of one frame of the log")
    becomes = "a new cluster, timeline 1" if summary["as_new_cluster"] else f"timeline {summary['becomes']}"
    lines.append(f"becomes    {becomes}, sole voter {summary['sole_voter']}")
    sizes = f"needs {output.size(summary['needed_bytes'])}, {output.size(summary['free_bytes'])} free"
    if summary["set_aside_bytes"]:
        lines.append(
            f"sets aside raft/ store/ -> aside/ ({output.size(summary['set_aside_bytes'])}; {sizes})"
        )
    else:
        lines.append(f"sets aside nothing ({sizes})")
    return lines + [f"note       {note}" for note in summary["notes"]]


def _entry_json(entry: EntrySummary | None) -> dict[str, object] | None:
    return None if entry is None else {**entry._asdict(), "time": time_text(entry.time_ns)}


def _report_json(report: RestoreReport) -> dict[str, Any]:
    restored = report.restored
    return {
        "already": report.already,
        "has_gone_on": report.has_advanced,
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


def _report_text(report: RestoreReport, destination: Destination) -> str:
    restored, root = report.restored, destination.root
    if report.has_advanced:
        return (
            f"already restored: {root} was restored to this point at {_made(restored)}, and has since "
            f"advanced to index {output.count(report.end_index)}; nothing was changed. --again repeats the "
            "restore"
        )
    if report.already:
        return f"already restored: {root} is at this point since {_made(restored)}; nothing was changed"
    assert report.adopted is not None
    cluster, following = "", steps_after_bootstrap(destination.node_id, destination.peers)
    if report.silent:
        following += (
            f"\nwarning    {', '.join(report.silent)} did not respond. If they are serving behind a network "
            "partition, they keep running and this node is fenced"
        )
    if destination.as_new_cluster:
        cluster = f"cluster {report.adopted.base.history.cluster_id.hex()}, "
        begin = admin_command("archive-check", "--begin")
        following = f"start this node: a cluster of its own. It archives nothing before {begin}"
    lines = [
        f"restored   {output.count(restored.reached_index)}  {time_text(restored.reached_time_ns)}",
        f"holds      {row_count(restored.rows)}, content digest {restored.digest.hex()}",
        f"is now     {cluster}timeline {restored.timeline}, index {output.count(restored.base_index)}, "
        f"sole voter {destination.node_id}",
        "           the index skips ahead, so that no revision that a client may have seen is used again",
        f"took       {report.seconds:.1f} s for {entry_count(report.entries)}",
    ]
    if report.adopted.aside_id:
        lines.append(f"set aside  {root}/aside/{report.adopted.aside_id}")
    return "\n".join([*lines, f"next       {following}"])


def _made(restored: Restored) -> str:
    return time_text(restored.made_ns, 3)
