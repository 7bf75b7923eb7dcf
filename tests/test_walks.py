"""One put, one snapshot and one restore, followed through the code.

Which functions run, in which order, and how many files a reader has to open. docs/architecture.md walks the
same functions, and a test below holds the page against them.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from click.testing import CliRunner

from neumann.cli.verbs import group
from neumann.env import real_env
from neumann.env.disk import RealDisk
from neumann.node import host
from tests.node.nodes import cluster, leads, put, write_rows
from tests.recovery.world import Cluster, rows_in
from tests.walks import Walk, walked

ARCHITECTURE = Path(__file__).parent.parent / "docs" / "architecture.md"

PUT = (
    "server/rpc.py _Connection.data_received",
    "node/node.py Node.submit_writes",
    "replica/proposer.py Proposer.submit",
    "replica/proposer.py Proposer._create_data",
    "raft/core.py Raft.propose",
    "replica/replica.py Replica._carry_out",
    "wal/log.py Log.stage",
    "replica/peers.py Peers.send",
    "replica/durability.py Durability.write",
    "replica/peers.py Peers.on_message",
    "replica/replica.py Replica.step",
    "raft/core.py Raft.step",
    "wal/writer.py WriteBatch.run",
    "replica/replica.py Replica.durable",
    "replica/peers.py Peers.on_reply",
    "replica/applier.py Applier.committed",
    "machine/apply.py apply_data",
    "server/rpc.py _Connection.wrote",
)

SNAPSHOT = (
    "node/node.py Node.snapshot",
    "node/operations.py snapshot",
    "replica/leader.py Duties.propose_marker",
    "replica/replica.py Replica.special_applied",
    "upkeep/snapshots.py Snapshots.on_marker",
    "store/store.py Store.freeze",
    "store/checkpoint.py Checkpointer.submit",
    "store/compaction.py next_manifest",
    "store/manifests.py write_manifest",
    "store/store.py Store.adopt",
    "upkeep/snapshots.py Snapshots.snapshot_made",
    "snapshot/publish.py publish",
    "snapshot/prune.py prune",
    "replica/replica.py Replica.snapshot_done",
    "upkeep/snapshots.py LogRetention.drop",
)

RESTORE = (
    "cli/replay.py wal_replay",
    "recovery/plan.py plan_restore",
    "recovery/catalog.py Catalog.__init__",
    "recovery/path.py find_path",
    "recovery/path.py follow_log",
    "recovery/replay.py check_tables",
    "recovery/restore.py restore",
    "recovery/swap.py finish_or_undo",
    "recovery/restore.py refuse_living_cluster",
    "recovery/replay.py copy_tables",
    "recovery/replay.py Replay.run",
    "machine/apply.py apply_data",
    "store/table_writer.py write_runs",
    "recovery/adopt.py begin_timeline",
    "recovery/replay.py read_content",
    "recovery/adopt.py rebase",
    "recovery/adopt.py write_member",
    "recovery/swap.py swap_in",
)


async def test_one_put_and_one_snapshot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Three nodes in this process. Ticks and heartbeats run beside each put: what several puts have in common
    is a put's own."""
    monkeypatch.setattr(host, "_WATCH_S", 60.0)  # what runs once a second is no part of either
    puts, env = [], real_env()
    with walked() as walk:
        async with cluster(tmp_path) as running:
            leader = next(one.node for one in running if leads(one.node))
            for number in range(20):
                walk.clear()
                await env.net.call(leader.config.node.listen, "write", [put(f"{number}")], 5.0)
                assert walk.in_order(PUT) == [], "missing, or not in this order"
                puts.append(set(walk.files_read("server", "node", "replica", "upkeep")))
                await asyncio.sleep(0.005)
            walk.clear()
            await write_rows(leader, range(100))
            await asyncio.sleep(0.1)
            usual = set(walk.calls)
            walk.clear()
            await leader.snapshot()
            assert walk.in_order(SNAPSHOT) == [], "missing, or not in this order"
            snapshot = walk.files_read("node", "replica", "upkeep", "snapshot", besides=usual)
    await env.net.close()
    await env.jobs.close()
    files = set.intersection(*puts)
    assert len(files) <= 21, sorted(files)
    assert len(snapshot) <= 22, snapshot


def restored(cluster: Cluster, snapshots: str, index: int) -> Walk:
    """`wal-replay` over the cluster's own data directory, in this process."""
    command = f"wal-replay --data-dir {cluster.root} --node-id n1 --until-index {index} --quiet --yes"
    places = f"--wal-dir {cluster.archive} --snapshot-dir {snapshots}"
    CliRunner().invoke(group, f"{command} {places} --dry-run", catch_exceptions=False)  # loads every module
    with walked() as walk:
        ended = CliRunner().invoke(group, f"{command} {places}", catch_exceptions=False)
    assert ended.exit_code == 0 and "restored" in ended.output
    return walk


def test_one_restore(tmp_path: Path) -> None:
    cluster = Cluster.fresh(RealDisk(), str(tmp_path))
    for number in range(60):
        cluster.put(f"key {number}", number)
        if number % 10 == 9:
            cluster.seal()
        if number == 25:
            cluster.snapshot(f"{tmp_path}/snapshots")
    target = cluster.frames[45].last

    walk = restored(cluster, f"{tmp_path}/snapshots", target)

    assert rows_in(cluster.disk, cluster.root) == cluster.rows_at(target)
    assert walk.in_order(RESTORE) == [], "missing, or not in this order"
    read = walk.files_read("cli", "recovery")
    assert len(read) <= 28, read


@pytest.mark.parametrize(
    ("heading", "functions"), [("One put", PUT), ("One snapshot", SNAPSHOT), ("One restore", RESTORE)]
)
def test_the_page_names_these_functions_in_this_order(heading: str, functions: tuple[str, ...]) -> None:
    section = ARCHITECTURE.read_text().partition(f"## {heading}\n")[2].partition("\n## ")[0]
    at = 0
    for file, name in (function.split() for function in functions):
        assert f"`{file}`" in section, file
        at = section.find(f"`{name.removesuffix('.__init__')}`", at)
        assert at >= 0, f"{name} is missing, or not in this order"
