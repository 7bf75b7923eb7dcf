"""A flipped bit in a table or a sealed segment: the node finds it, repairs it from a peer, and never serves
it."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import shutil
import socket
from dataclasses import replace
from pathlib import Path

import pytest

from neumann.env.disk import RealFile
from neumann.errors import Corrupt
from neumann.format import names
from neumann.node.replica.files.scrub import Scrub
from neumann.storage.wal.verify import SegmentSummary
from tests.node.replica.corrupting import ROWS, scrubbed, tables, with_a_snapshot, write_stale
from tests.support.bits import flip
from tests.support.nodes import TIMEOUT_S, cluster, config_of, keys_of, leads, one_node, start, write_rows
from tests.support.polling import until

pytestmark = pytest.mark.integration


def sealed(root: Path, node_id: str) -> list[Path]:
    return sorted((root / node_id / "raft/wal").iterdir())[:-1]


async def test_a_read_that_meets_a_corrupt_block_waits_for_a_peers_copy(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with cluster(tmp_path) as running:
        follower = await with_a_snapshot(running)
        node_id = follower.node.config.node.id
        path = max(tables(tmp_path, node_id), key=lambda p: p.stat().st_size)
        good = path.read_bytes()
        flip(path, 100)
        assert len(await keys_of(follower.node)) == ROWS
        assert path.read_bytes() == good
        row = await follower.node.get("t", "00007", stale=True)
        assert row is not None
        for copy in (tmp_path / node_id / "raft/snapshots").rglob(path.name):
            assert copy.samefile(path), "published snapshots have the good one too"
        assert follower.node.gauges()["corruption_total"] == {("table", "repaired"): 1}
        [line] = [r.getMessage() for r in caplog.records if r.getMessage().startswith("repaired")]
        assert str(path) in line
        assert "offset" in line


async def test_a_scan_over_several_corrupt_tables_waits_for_each(tmp_path: Path) -> None:
    """Bug: the second damaged table ended the scan with `corrupt`, although the peers had it too."""
    async with cluster(tmp_path) as running:
        await with_a_snapshot(running)
        follower = await with_a_snapshot(running)
        corrupt = tables(tmp_path, follower.node.config.node.id)
        good = [path.read_bytes() for path in corrupt]
        for path in corrupt:
            flip(path, 100)
        assert len(corrupt) > 1
        assert len(await keys_of(follower.node)) == ROWS
        assert [path.read_bytes() for path in corrupt] == good


async def test_a_read_of_a_block_that_no_peer_has_fails_with_a_remedy(tmp_path: Path) -> None:
    async with one_node(config_of(tmp_path)) as node:
        await write_rows(node, range(50), {"text": "x" * 50})
        await node.snapshot()
        [path] = tables(tmp_path, "n1")
        flip(path, 100)
        for read in (lambda: node.get("t", "00007"), lambda: node.scan("t")):
            with pytest.raises(Corrupt, match=path.name) as failure:
                await read()
            assert "rejoin" in failure.value.remedy
            assert failure.value.http_status == 503
        assert node.gauges()["corruption_total"][("table", "unrepaired")] >= 1
        flip(path, 100)
        assert len(await keys_of(node)) == 50, "it is well again by itself"


@pytest.mark.parametrize("found_by", ["read", "scrub"])
async def test_a_leader_is_degraded_while_it_has_a_corrupt_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, found_by: str
) -> None:
    monkeypatch.setattr("neumann.node.replica.files.scrub.PASS_AFTER_CORRUPTION_S", 0.05)
    async with one_node(config_of(tmp_path)) as node:
        await write_rows(node, range(50), {"text": "x" * 50})
        await node.snapshot()
        [path] = tables(tmp_path, "n1")
        good = Path(shutil.copy(path, tmp_path / "good"))
        flip(path, 100)
        if found_by == "scrub":
            await scrubbed(node)
        else:
            with pytest.raises(Corrupt):
                await node.scan("t")
        status = await node.status()
        assert status["verdict"] == "DEGRADED"
        assert path.name in status["reason"]
        assert status["remedy"]
        good.rename(path)
        await until(lambda: node.gauges()["cluster_safe"] == 1, "the next scrub finds it intact")
        assert len(await keys_of(node)) == 50


async def test_a_scrub_repairs_tables_segments_and_manifests(tmp_path: Path) -> None:
    async with cluster(tmp_path) as running:
        follower = await with_a_snapshot(running)
        node, node_id = follower.node, follower.node.config.node.id
        manifests = (tmp_path / node_id / "store").glob("*.manifest")
        manifest = max(manifests, key=lambda path: names.parse_manifest(path.name))
        corrupt = [sealed(tmp_path, node_id)[0], tables(tmp_path, node_id)[0], manifest]
        good = [path.read_bytes() for path in corrupt]
        for path in corrupt:
            flip(path, 90)
        assert node.scrub(begin=True)["running"]
        await until(lambda: not node.scrub()["running"], "the scrub has ended")
        report = node.scrub()
        assert (report["damaged"], report["unrepaired"]) == (3, 0)
        assert report["last_success"]
        assert {entry["path"] for entry in report["damage"]} == {str(path) for path in corrupt}
        assert [path.read_bytes() for path in corrupt] == good
        assert node.gauges()["scrub_last_success_timestamp_seconds"] > 0
        node.scrub(begin=True)
        await until(lambda: not node.scrub()["running"], "the scrub has ended")
        assert node.scrub()["damaged"] == 0
        assert node.scrub()["bytes"] > sum(map(len, good)) - len(good[2])


async def test_an_uncommitted_segment_repairs_nothing(tmp_path: Path) -> None:
    """Bug: a former leader had another segment of the same name, which ended with a marker that was never
    committed. It was intact, so it replaced committed entries, and no later scrub noticed."""
    async with cluster(tmp_path) as running:
        follower = await with_a_snapshot(running)
        path = sealed(tmp_path, follower.node.config.node.id)[0]
        good = path.read_bytes()
        peers = [Path(one.node.paths.wal, path.name) for one in running if one is not follower]
        for peer in peers:
            write_stale(peer)
        flip(path, 90)
        report = await scrubbed(follower.node)
        assert [(e["path"], e["outcome"]) for e in report["damage"]] == [(str(path), "unrepaired")]
        assert path.read_bytes()[91:] == good[91:], "it is as it was"
        peers[0].write_bytes(good)
        assert (await scrubbed(follower.node))["unrepaired"] == 0
        assert path.read_bytes() == good
        write_stale(path)
        report = await scrubbed(follower.node)
        assert (report["damaged"], report["unrepaired"]) == (1, 0)
        assert path.read_bytes() == good


def unreadable(patch: pytest.MonkeyPatch, *paths: Path) -> None:
    """Make the present content of these files unreadable."""

    def identify(status: os.stat_result) -> tuple[int, int]:
        return status.st_ino, status.st_mtime_ns  # A repaired copy can reuse the inode of a deleted file.

    for path in paths:  # A copy that is written within the same clock tick must still get another mtime.
        os.utime(path, ns=(path.stat().st_atime_ns, path.stat().st_mtime_ns - 10**9))
    bad, pread = {identify(path.stat()) for path in paths}, RealFile.pread

    def read(file: RealFile, length: int, offset: int) -> bytes:
        if identify(os.fstat(file._fd)) in bad:
            raise OSError(errno.EIO, "Input/output error")
        return pread(file, length, offset)

    patch.setattr(RealFile, "pread", read)


async def test_a_read_error_is_corruption_and_does_not_end_the_pass(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bug: one read error ended the pass. Nothing was reported as damaged, and the rest was not read."""
    async with one_node(config_of(tmp_path)) as node:
        await write_rows(node, range(50), {"text": "x" * 50})
        await node.snapshot()
        [first, *_], [table] = sealed(tmp_path, "n1"), tables(tmp_path, "n1")
        flip(table, 100)
        with monkeypatch.context() as patch:
            unreadable(patch, first)
            report = await scrubbed(node)
        assert {one["path"] for one in report["damage"]} >= {str(first), str(table)}
        assert "Input/output error" in report["damage"][0]["error"]
        assert first.exists()
        assert report["damaged"] == report["unrepaired"] >= 2
        assert not report["last_success"]
        flip(table, 100)
        assert (await scrubbed(node))["damaged"] == 0


async def test_an_unreadable_file_is_fetched_from_a_peer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bug: the file stayed as it was until somebody noticed, although every other member had it."""
    async with cluster(tmp_path) as running:
        follower = await with_a_snapshot(running)
        node_id = follower.node.config.node.id
        bad = [sealed(tmp_path, node_id)[0], tables(tmp_path, node_id)[0]]
        unreadable(monkeypatch, *bad)
        report = await scrubbed(follower.node)
        outcomes = {one["path"]: one["outcome"] for one in report["damage"]}
        assert (report["unrepaired"], outcomes) == (0, {str(path): "repaired" for path in bad})
        assert (await scrubbed(follower.node))["damaged"] == 0


async def test_a_missing_table_is_noticed_and_fetched(tmp_path: Path) -> None:
    """Bug: the scrub only read the tables that were there, and did not miss one that a manifest named."""
    async with cluster(tmp_path) as running:
        follower = await with_a_snapshot(running)
        node_id = follower.node.config.node.id
        path = tables(tmp_path, node_id)[0]
        good = path.read_bytes()
        path.unlink()
        report = await scrubbed(follower.node)
        assert [(one["path"], one["outcome"]) for one in report["damage"]] == [(str(path), "repaired")]
        assert path.read_bytes() == good
        assert report["unrepaired"] == 0


async def test_a_repair_does_not_bring_back_a_dropped_segment(tmp_path: Path) -> None:
    """Bug: the copy took the place of the dropped segment, and each later start found a gap in the log."""
    async with cluster(tmp_path) as running:
        follower = (await with_a_snapshot(running)).node
        path = sealed(tmp_path, follower.config.node.id)[0]
        flip(path, 90)
        replica, loop = follower.replica, asyncio.get_running_loop()
        assert replica is not None
        read = replica.repair.segments.read

        def while_it_comes(name: str, copy: str) -> SegmentSummary:
            found = read(name, copy)
            dropped = asyncio.run_coroutine_threadsafe(drop(), loop)
            assert dropped.result(10.0)
            return found

        async def drop() -> bool:
            has_gone = replica.retention.drop_segment(path.name)
            await until(lambda: not path.exists(), "it is unlinked")
            return has_gone

        replica.repair.segments.read = while_it_comes  # type: ignore[method-assign]
        corruption = Corrupt("planted", detail={"path": str(path)})
        assert not await replica.repair.repair_file(corruption)
        assert not path.exists()
        assert not list((tmp_path / follower.config.node.id / "scratch/repair").iterdir())
        assert not await replica.repair.repair_file(corruption), "nor is it asked for again"


async def test_a_segment_that_is_dropped_during_a_scrub_is_not_reported(tmp_path: Path) -> None:
    """Bug: the scrub reported that the segment was not sealed and committed yet, which was wrong."""
    async with one_node(config_of(tmp_path)) as node:
        await write_rows(node, range(ROWS))
        await node.snapshot()
        await node.restore_point("sealed")
        oldest, newest = sealed(tmp_path, "n1")
        replica, loop = node.replica, asyncio.get_running_loop()
        assert replica is not None
        read = replica.repair.segments.read

        def while_it_is_read(name: str, path: str) -> SegmentSummary:
            if name == newest.name:
                assert asyncio.run_coroutine_threadsafe(drop(), loop).result(10.0)
            return read(name, path)

        async def drop() -> bool:
            return replica.retention.drop_segment(oldest.name)

        replica.repair.segments.read = while_it_is_read  # type: ignore[method-assign]
        report = await scrubbed(node)
        assert not report["damaged"]
        assert not oldest.exists()
        assert newest.exists()
        assert [entry.partition(": ")[0] for entry in report["not_read"]] == [replica.wal.segments()[-1].path]


async def test_a_silent_peer_is_asked_last_and_briefly(tmp_path: Path) -> None:
    """Bug: a peer behind a network that dropped everything was asked three times for ten seconds before the
    next peer was. Reads and applying waited for the repair that long, and a leader stepped down."""
    async with cluster(tmp_path) as running:
        follower = (await with_a_snapshot(running)).node
        leading = next(one.node for one in running if leads(one.node))
        away = next(one for one in running if one.node not in (follower, leading))
        assert follower.replica is not None
        assert leading.replica is not None
        assert follower.replica.repair._addresses()[0] == leading.config.node.listen
        running.remove(away)
        await away.stop()
        heard, silent = follower.config.node.listen, away.node.config.node.listen
        peers = leading.replica.repair._addresses
        await until(lambda: peers() == [heard, silent], "the one that is away comes last")
        host, _, port = silent.partition(":")
        with socket.create_server((host, int(port))):
            path = max(tables(tmp_path, follower.config.node.id), key=lambda p: p.stat().st_size)
            good = path.read_bytes()
            flip(path, 100)
            follower.replica.repair._addresses = lambda: [silent, leading.config.node.listen]  # type: ignore[method-assign]
            async with asyncio.timeout(TIMEOUT_S):
                assert len(await keys_of(follower)) == ROWS
            assert path.read_bytes() == good


async def test_a_scrub_keeps_to_its_rate(tmp_path: Path) -> None:
    async with one_node(config_of(tmp_path)) as node:
        await write_rows(node, range(500), {"text": "x" * 100})
        await node.snapshot()
        assert node.replica is not None
        slept: list[float] = []
        before = asyncio.get_running_loop().time()
        scrub = node.replica.scrub
        scrub._bytes_per_s = lambda: slept.append(1.0) or 50_000  # type: ignore[func-returns-value]
        node.scrub(begin=True)
        await until(lambda: not node.scrub()["running"], "the scrub has ended")
        took_s = asyncio.get_running_loop().time() - before
        assert took_s >= node.scrub()["bytes"] / 50_000
        assert slept


async def test_a_scrub_that_is_requested_during_the_start_is_made(tmp_path: Path) -> None:
    """Bug: the request was forgotten, but the scrub was reported as running, so nobody could ask again. That
    lasted a minute, or for ever if regular scrubs are off."""
    config = config_of(tmp_path)
    only_asked = replace(config, store=replace(config.store, scrub_bytes_per_s=0))
    async with one_node(only_asked) as node:
        await write_rows(node, range(10))
        await node.snapshot()
        assert node.replica is not None
        replica = node.replica
        scrub = Scrub(replica, replica.repair, replica.scrub._corrupt_files, is_urgent=False)
        scrub.request()
        scrub.start()
        try:
            await until(lambda: not scrub.progress.running, "the scrub has ended")
            assert scrub.describe()["files"] > 0
            scrub.request()
            await until(lambda: not scrub.progress.running, "the next one too")
        finally:
            await scrub.stop()


@pytest.mark.parametrize("how", ["gone", "footer", "no file"])
async def test_a_member_fetches_a_missing_table_and_starts(tmp_path: Path, how: str) -> None:
    async with cluster(tmp_path) as running:
        follower = await with_a_snapshot(running)
        node_id = follower.node.config.node.id
        running.remove(follower)
        await follower.stop()
        path = max(tables(tmp_path, node_id), key=lambda p: p.stat().st_size)
        good = path.read_bytes()
        if how == "footer":
            flip(path, len(good) - 10)
        else:
            path.unlink()
        if how == "no file":
            os.mkfifo(path)
        back = await start(follower.node.config)
        running.append(back)
        await until(lambda: back.node.serving()[0], "it serves")
        assert path.read_bytes() == good
        assert len(await keys_of(back.node)) == ROWS


@pytest.mark.parametrize("what", ["store/*.manifest", "raft/identity"])
@pytest.mark.parametrize("how", ["flipped", "no file"])
async def test_a_node_does_not_wait_for_a_file_that_no_peer_can_give(
    tmp_path: Path, what: str, how: str
) -> None:
    """Bug: if something that is no file was in the place of the table, the node waited for a peer's copy for
    ever."""
    async with cluster(tmp_path) as running:
        follower = await with_a_snapshot(running)
        running.remove(follower)
        await follower.stop()
        shutil.rmtree(tmp_path / follower.node.config.node.id / "raft/snapshots")
        corrupt = sorted((tmp_path / follower.node.config.node.id).glob(what))
        for path in corrupt:
            if how == "flipped":
                flip(path, 20)
            else:
                path.unlink()
                os.mkfifo(path)
        back = await start(follower.node.config)
        running.append(back)
        if what == "store/*.manifest":
            await until(lambda: "neumann-admin rejoin" in back.node.serving()[2], "it says what to do")
            assert any(str(path) in back.node.serving()[1] for path in corrupt)
            await back.node.rejoin()
        await until(lambda: back.node.serving()[0], "it serves")


@pytest.mark.parametrize("how", ["flipped", "no file"])
async def test_a_segment_that_the_start_skipped_is_repaired_and_held_again(tmp_path: Path, how: str) -> None:
    async with cluster(tmp_path) as running:
        follower = await with_a_snapshot(running)
        node_id = follower.node.config.node.id
        running.remove(follower)
        await follower.stop()
        first = sealed(tmp_path, node_id)[0]
        good = first.read_bytes()
        if how == "flipped":
            flip(first, 70)
        else:
            first.unlink()
            os.mkfifo(first)
        back = await start(follower.node.config)
        running.append(back)
        replica = back.node.replica
        assert replica is not None
        assert replica.wal.base.index > 0
        assert replica.raft.floor == (0, 0)
        await until(lambda: replica.wal.base.index == 0, "the log is whole again")
        assert first.read_bytes() == good
        frames = replica.wal.read_frames(0, replica.wal.last.index)
        assert frames[-1].header.last_index == replica.wal.last.index


async def test_a_segment_that_is_repaired_after_a_snapshot_is_held_again(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Bug: after a snapshot that dropped no log, everything before its base still counted as dropped. A
    segment that was repaired later did not count as held before a restart, and each scrub reported it
    again."""
    caplog.set_level(logging.INFO)
    async with cluster(tmp_path) as running:
        follower = await with_a_snapshot(running)
        running.remove(follower)
        await follower.stop()
        first = sealed(tmp_path, follower.node.config.node.id)[0]
        good = first.read_bytes()
        flip(first, 70)
        for one in running:
            write_stale(Path(one.node.paths.wal, first.name))
        running.append(await start(follower.node.config))
        await with_a_snapshot(running)
        back = running[-1].node
        assert back.replica is not None
        assert back.replica.wal.base.index > 0
        Path(running[0].node.paths.wal, first.name).write_bytes(good)
        await scrubbed(back)
        assert back.replica.wal.base.index == 0
        assert first.read_bytes() == good
        await scrubbed(back)
    assert caplog.text.count("the log now starts after entry 0") == 1


@pytest.mark.parametrize("how", ["flipped", "cut short"])
async def test_a_leader_repairs_a_segment_before_it_sends_it(tmp_path: Path, how: str) -> None:
    """Bug: the leader sent the damaged bytes, and the follower refused them as malformed, again and again.
    The leader did not notice before its next scrub. It did not repair a file that was cut short either."""
    async with cluster(tmp_path) as running:
        leading = next(one.node for one in running if leads(one.node))
        follower = next(one for one in running if one.node is not leading)
        running.remove(follower)
        await follower.stop()
        assert leading.replica is not None
        leading.replica.wal._cache.bytes_max = 1000
        wal, limit = leading.replica.wal, leading.config.wal.segment_bytes_max
        for number in range(8):
            await write_rows(leading, range(number * 50, (number + 1) * 50), "x" * 5000)
            await until(lambda: wal.open_segment_bytes < limit, "the next tick has sealed a full segment")
        path = sealed(tmp_path, leading.config.node.id)[1]
        good = path.read_bytes()
        if how == "flipped":
            flip(path, 10_000)
        else:
            os.truncate(path, 10_000)
        back = await start(follower.node.config)
        running.append(back)
        await until(lambda: back.node.applied_index >= leading.applied_index, "it has caught up")
        assert path.read_bytes() == good
        # The segment can be read after the rename, but the repair is counted only when the rename is durable.
        await until(lambda: bool(leading.gauges()["corruption_total"]), "it is counted")
        assert leading.gauges()["corruption_total"] == {("segment", "repaired"): 1}
