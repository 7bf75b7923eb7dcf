"""Damage in files that only one node still has. Those that it does not need are dropped or set aside."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from neumann.env.disk import RealDisk
from neumann.errors import StorageFailed
from neumann.format import manifest, names, record
from neumann.node.node import Node
from neumann.storage.store import manifests
from neumann.storage.store.checkpoint import _Merge
from tests.node.replica.corrupting import scrubbed
from tests.support.bits import flip
from tests.support.nodes import cluster, config_of, keys_of, leads, one_node, start, write_rows
from tests.support.polling import until

pytestmark = pytest.mark.integration

SNAPSHOTS = 10
ROWS_EACH = 20


@asynccontextmanager
async def _with_a_merge(root: Path) -> AsyncIterator[Node]:
    """A single node whose newest manifest has a merged table, while an older one has the tables before the
    merge."""
    async with one_node(config_of(root)) as node:
        replica = node.replica
        assert replica is not None
        for number in range(2 * SNAPSHOTS):
            await write_rows(node, range(number * ROWS_EACH, (number + 1) * ROWS_EACH), "x" * 50)
            await node.snapshot()
            if len(replica.store.manifest.tables) < number:
                break
            await until(lambda: not replica.snapshots.checkpointer.is_busy, "no merge is under way")
        assert number < 2 * SNAPSHOTS - 1
        await until(lambda: not replica.snapshots.checkpointer.is_busy, "the next merge has ended too")
        # The cleanup after a snapshot may still be running, and would remove the files that a test plants.
        await replica.snapshots.checkpointer.unlink_unneeded()
        yield node


async def test_a_corrupt_table_that_only_an_older_manifest_names_is_dropped(tmp_path: Path) -> None:
    """Bug: after an install, a member kept tables of its older manifest that no other node had any more.
    Damage in one of them was reported for ever, with `rejoin` as the remedy."""
    async with _with_a_merge(tmp_path) as node:
        store = tmp_path / "n1/store"
        newest, older = manifests.kept_manifests(RealDisk(), str(store))
        known = {ref.digest for ref in newest.tables}
        superseded = [names.table_name(r.digest) for r in older.tables if r.digest not in known]
        flip(store / superseded[0], 100)
        flip(store / superseded[1], 100)
        report = await scrubbed(node)
        outcomes = {entry["path"]: entry["outcome"] for entry in report["damage"]}
        assert outcomes[str(store / superseded[0])] == outcomes[str(store / superseded[1])] == "dropped"
        assert not any((store / name).exists() for name in superseded[:2])
        assert node.gauges()["corruption_total"]["table", "dropped"] == 2
        assert (await scrubbed(node))["damaged"] == 0
        assert len(await keys_of(node)) % ROWS_EACH == 0
        await node.snapshot()


async def test_a_corrupt_snapshot_that_no_peer_can_repair_is_set_aside(tmp_path: Path) -> None:
    """Bug: the snapshot stayed in the list as complete, and a restore to that time would have begun with
    it."""
    async with _with_a_merge(tmp_path) as node:
        published = tmp_path / "n1/raft/snapshots"
        manifest = next(path for path in sorted(published.glob("*-*/manifest")) if path.parent.name != "0-0")
        flip(manifest, 90)
        report = await scrubbed(node)
        assert [(e["path"], e["outcome"]) for e in report["damage"]] == [(str(manifest), "set_aside")]
        assert not manifest.parent.exists()
        [kept] = (tmp_path / "n1/aside").glob(f"*/{manifest.parent.name}")
        assert (kept / "manifest").exists()
        assert (await scrubbed(node))["damaged"] == 0
    async with one_node(config_of(tmp_path)) as node:
        assert node.replica is not None


async def test_a_snapshot_that_is_being_copied_in_stays(tmp_path: Path) -> None:
    """Bug: every published snapshot with an unreadable part, except the newest, was set aside. That included
    half copied ones, and those of another cluster or release, while the copy was still running."""
    async with _with_a_merge(tmp_path) as node:
        assert node.replica is not None
        assert node.replica.snapshots.published is not None
        published, newest = tmp_path / "n1/raft/snapshots", node.replica.snapshots.published
        [table, *_] = [p for p in (published / newest.snapshot_id).iterdir() if names.parse_table(p.name)]
        other = newest.history._replace(cluster_id=b"o" * 16)
        brought = {
            "999999-9": manifest.encode(newest)[:-9],
            "1-1": manifest.encode(newest._replace(history=other)),
            "2-1": record.encode(b"NEUMAN99", (1,)),
        }
        for snapshot_id, data in brought.items():
            (published / snapshot_id).mkdir()
            (published / snapshot_id / "manifest").write_bytes(data)
            (published / snapshot_id / table.name).write_bytes(table.read_bytes()[:-20])
        (published / "3-1").mkdir()
        (published / "3-1" / table.name).write_bytes(table.read_bytes()[:-20])
        report = await scrubbed(node)
        assert report["unrepaired"] == 6
        assert {e["outcome"] for e in report["damage"]} == {"unrepaired"}
        assert all((published / snapshot_id / table.name).exists() for snapshot_id in (*brought, "3-1"))


async def test_a_file_that_was_removed_meanwhile_does_not_end_the_pass(tmp_path: Path) -> None:
    """Bug: an older manifest, its table or a snapshot was pruned between the check and the removal. That
    ended the pass, and the rest was not read."""
    async with _with_a_merge(tmp_path) as node:
        assert node.replica is not None
        store = tmp_path / "n1/store"
        newest, older = manifests.kept_manifests(RealDisk(), str(store))
        known = {ref.digest for ref in newest.tables}
        gone = [store / names.table_name(ref.digest) for ref in older.tables if ref.digest not in known][:1]
        gone.append(store / names.manifest_name(*older.point[:2]))
        gone[0].unlink()
        discard = node.replica.scrub._corrupt_files.discard
        assert [await discard(str(path)) for path in gone] == ["dropped", "dropped"]
        assert await discard(str(tmp_path / "n1/raft/snapshots/1-1/manifest")) == "dropped"
        assert not list((tmp_path / "n1/aside").iterdir())


async def test_corruption_does_not_end_the_scrub_after_a_failed_merge_or_beside_a_newer_manifest(
    tmp_path: Path,
) -> None:
    """Bug: in these cases nobody can say whether a table is still needed. The question ended the scrub
    without a word, and it seemed to run."""
    async with _with_a_merge(tmp_path) as node:
        assert node.replica is not None
        store, checkpointer = tmp_path / "n1/store", node.replica.snapshots.checkpointer
        newest, older = manifests.kept_manifests(RealDisk(), str(store))
        known = {ref.digest for ref in newest.tables}
        [first, second, *_] = [ref.digest for ref in older.tables if ref.digest not in known]
        too_new = store / names.manifest_name(1, 1)
        too_new.write_bytes(record.encode(b"NEUMAN99", (1,)))
        assert await checkpointer.drop_table(first)
        too_new.unlink()
        failed: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        failed.set_exception(StorageFailed("planted"))
        kept, checkpointer._merge = checkpointer._merge, _Merge(None, failed)  # type: ignore[arg-type]
        checkpointer._has_ended = True
        assert not await checkpointer.drop_table(second)
        checkpointer._merge, checkpointer._has_ended = kept, False
        with pytest.raises(StorageFailed):
            failed.result()


async def test_a_failed_scrub_is_reported(tmp_path: Path) -> None:
    """Bug: the scrub ended silently, and verify reported it as running for ever."""
    async with one_node(config_of(tmp_path)) as node:
        replica = node.replica
        assert replica is not None

        async def failing() -> None:
            raise StorageFailed("planted")

        replica.scrub._pass = failing  # type: ignore[method-assign]
        node.scrub(begin=True)
        await until(lambda: replica.failure is not None, "it is told")
        assert not replica.scrub.progress.running
        assert "planted" in str(replica.failure)


async def test_an_older_manifest_without_its_tables_is_dropped(tmp_path: Path) -> None:
    """Bug: the scrub skipped such a manifest, and an installing follower or a restart would have chosen
    it."""
    async with _with_a_merge(tmp_path) as node:
        store = tmp_path / "n1/store"
        newest, older = manifests.kept_manifests(RealDisk(), str(store))
        known = {ref.digest for ref in newest.tables}
        gone = [store / names.table_name(r.digest) for r in older.tables if r.digest not in known]
        for path in gone:
            path.unlink()
        report = await scrubbed(node)
        outcomes = {
            one["path"]: one["outcome"] for one in report["damage"] if Path(one["path"]).parent == store
        }
        assert list(outcomes.values()) == ["dropped"]
        assert set(outcomes) <= set(map(str, gone))
        assert manifests.kept_manifests(RealDisk(), str(store)) == [newest]
        assert (await scrubbed(node))["damaged"] == 0


async def test_an_incomplete_snapshot_is_set_aside_after_the_copying_has_ended(tmp_path: Path) -> None:
    """Bug: only the newest published snapshot was checked, so older ones that could restore nothing
    stayed."""
    async with _with_a_merge(tmp_path) as node:
        published = sorted((tmp_path / "n1/raft/snapshots").glob("[1-9]*-*/*.table"))
        lost = min(published, key=lambda path: names.parse_snapshot(path.parent.name) or (0, 0))
        lost.unlink()
        report = await scrubbed(node)
        assert [(one["path"], one["outcome"]) for one in report["damage"]] == [(str(lost), "unrepaired")]
        assert lost.parent.exists(), "somebody may be copying it, or deleting it"
        os.utime(lost.parent, (0, 0))
        assert (await scrubbed(node))["damage"][0]["outcome"] == "set_aside"
        assert not lost.parent.exists()
        assert (await scrubbed(node))["damaged"] == 0


async def test_files_that_the_newest_manifest_needs_stay(tmp_path: Path) -> None:
    async with _with_a_merge(tmp_path) as node:
        assert node.replica is not None
        name = names.table_name(node.replica.store.manifest.tables[0].digest)
        flip(tmp_path / "n1/store" / name, 100)
        report = await scrubbed(node)
        assert report["unrepaired"] >= 1
        assert (tmp_path / "n1/store" / name).exists()


async def test_nothing_is_dropped_during_a_copy(tmp_path: Path) -> None:
    async with _with_a_merge(tmp_path) as node:
        manifest = min((tmp_path / "n1/raft/snapshots").glob("[1-9]*-*/manifest"))
        flip(manifest, 90)
        await node.pause_writes(60.0)
        assert (await scrubbed(node))["unrepaired"] == 1
        assert manifest.exists()
        await node.resume_writes()
        assert (await scrubbed(node))["unrepaired"] == 0
        assert not manifest.exists()


async def test_a_corrupt_segment_that_nobody_needs_is_dropped(tmp_path: Path) -> None:
    """Bug: the node kept the log only for followers, and its peers had dropped theirs. The damage was
    reported for ever."""
    async with one_node(config_of(tmp_path)) as node:
        await write_rows(node, range(50), "x" * 50)
        await node.snapshot()
        await write_rows(node, range(50, 100), "x" * 50)
        made = await node.snapshot()
        first, second, *_ = sorted((tmp_path / "n1/raft/wal").iterdir())
        flip(second, 70)
        report = await scrubbed(node)
        assert [(e["path"], e["outcome"]) for e in report["damage"]] == [(str(second), "dropped")]
        await until(lambda: not first.exists() and not second.exists(), "they are gone")
        assert node.replica is not None
        assert node.replica.wal.base.index == made["index"]
        await write_rows(node, range(100, 150), "x" * 50)
    async with one_node(config_of(tmp_path)) as node:
        assert len(await keys_of(node)) == 150


async def test_a_segment_stays_while_a_silent_member_may_have_a_copy(tmp_path: Path) -> None:
    """A member out of reach may have a copy. So nothing is dropped before every member has said that it has
    none."""
    async with cluster(tmp_path) as running:
        leading = next(one.node for one in running if leads(one.node))
        await write_rows(leading, range(100), "x" * 50)
        made = await leading.snapshot()
        await write_rows(leading, range(100, 200), "x" * 50)
        newer = await leading.snapshot()
        follower, away = (one for one in running if one.node is not leading)
        for one in running:
            await until(
                lambda one=one: (
                    one.node.replica is not None and one.node.replica.snapshots.newest[0] >= newer["index"]
                ),
                "the snapshots are everywhere",
            )
        segments = [sorted(Path(one.node.paths.wal).iterdir()) for one in running]
        assert len({path.name for listed in segments for path in listed[:1]}) == 1
        corrupt = Path(follower.node.paths.wal, segments[0][0].name)
        for one in (leading, away.node):
            Path(one.paths.wal, corrupt.name).unlink()
        running.remove(away)
        await away.stop()
        flip(corrupt, 70)
        assert (await scrubbed(follower.node))["unrepaired"] == 1
        assert corrupt.exists()
        back = await start(away.node.config)
        running.append(back)
        await until(lambda: back.node.serving()[0], "it is there again")
        assert (await scrubbed(follower.node))["unrepaired"] == 0
        assert not corrupt.exists()
        assert follower.node.replica is not None
        assert follower.node.replica.wal.base.index <= made["index"]


async def test_a_file_that_only_snapshots_share_is_read_once_unless_it_is_corrupt(tmp_path: Path) -> None:
    """Bug: once a merge had replaced a table file, the scrub read it for each snapshot that linked it."""
    async with _with_a_merge(tmp_path) as node:
        assert node.replica is not None
        await node.snapshot()
        await node.replica.snapshots.checkpointer.unlink_unneeded()
        links = sorted(tmp_path.rglob("*.table"))
        report = await scrubbed(node)
        assert report["scope"]["tables"]["files"] == len({path.stat().st_ino for path in links})

        shared = max(links, key=lambda path: path.stat().st_nlink)
        assert not (tmp_path / "n1/store" / shared.name).exists()
        flip(shared, 100)
        outcomes = {entry["path"]: entry["outcome"] for entry in (await scrubbed(node))["damage"]}
        assert outcomes == {str(path): "set_aside" for path in links if path.name == shared.name}
