"""A node finds corruption in a table file or a sealed segment, repairs it from a peer, and never serves it.

A read can find the corruption, and so can the *scrub*, a background check of all files. `run_scrub` runs one
pass of it and returns the report, whose "damage" lists each corrupt file with its outcome.

`with_a_snapshot` writes ROWS rows, waits until all nodes have a snapshot of them, and returns a follower.
`flip` flips a bit at an offset, so a second call undoes it. `write_stale` replaces a segment by an intact one
that was never committed. `Node.serving()` returns (is serving, reason, remedy).
"""

import asyncio
import errno
import logging
import os
import shutil
import socket
from contextlib import AsyncExitStack
from dataclasses import replace
from http import HTTPStatus
from pathlib import Path
from typing import Any

import pytest

from neumann.env.disk import RealFile
from neumann.errors import Corrupt
from neumann.format import names
from neumann.node.replica.files.scrub import Scrub
from neumann.storage.wal.verify import SegmentSummary
from tests.node.replica.corrupting import ROWS, run_scrub, table_files, with_a_snapshot, write_stale
from tests.support.bits import flip
from tests.support.nodes import (
    TIMEOUT_S,
    cluster,
    config_of,
    configs_of,
    keys_of,
    leads,
    one_node,
    start,
    write_rows,
)
from tests.support.polling import until

pytestmark = pytest.mark.integration


def sealed_segments(root: Path, node_id: str) -> list[Path]:
    """Return the node's sealed segments, which are all but the last, oldest first."""
    return sorted((root / node_id / "raft/wal").iterdir())[:-1]


def largest_table(root: Path, node_id: str) -> Path:
    return max(table_files(root, node_id), key=lambda path: path.stat().st_size)


def outcomes_in(report: dict[str, Any]) -> list[tuple[str, str]]:
    """Return (path, outcome) for each corrupt file in a scrub's report."""
    return [(entry["path"], entry["outcome"]) for entry in report["damage"]]


async def test_a_read_that_meets_a_corrupt_block_waits_for_a_peers_copy(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with cluster(tmp_path) as running:
        follower = await with_a_snapshot(running)
        node_id = follower.node.config.node.id
        path = largest_table(tmp_path, node_id)
        good = path.read_bytes()
        flip(path, 100)

        assert len(await keys_of(follower.node)) == ROWS
        assert path.read_bytes() == good
        row = await follower.node.get("t", "00007", stale=True)
        assert row is not None

        published_links = list((tmp_path / node_id / "raft/snapshots").rglob(path.name))
        assert published_links
        for link in published_links:
            assert link.samefile(path), "published snapshots have the repaired file too"

        assert follower.node.gauges()["corruption_total"] == {("table", "repaired"): 1}
        [line] = [message for message in caplog.messages if message.startswith("repaired")]
        assert str(path) in line
        assert "offset" in line


async def test_a_scan_over_several_corrupt_tables_waits_for_each(tmp_path: Path) -> None:
    """Bug: the second corrupt table ended the scan with `corrupt`, although the peers had it too."""
    async with cluster(tmp_path) as running:
        await with_a_snapshot(running)
        follower = await with_a_snapshot(running)
        corrupt = table_files(tmp_path, follower.node.config.node.id)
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
        [path] = table_files(tmp_path, "n1")
        flip(path, 100)

        for read in (lambda: node.get("t", "00007"), lambda: node.scan("t")):
            with pytest.raises(Corrupt, match=path.name) as failure:
                await read()
            assert "neumann-admin restore" in failure.value.remedy
            assert failure.value.http_status == HTTPStatus.SERVICE_UNAVAILABLE
        assert node.gauges()["corruption_total"][("table", "unrepaired")] >= 1

        # Once the file is intact again, reads work without a restart.
        flip(path, 100)
        assert len(await keys_of(node)) == 50


async def test_a_sole_voter_is_first_told_to_start_its_learner(tmp_path: Path) -> None:
    """Bug: the first step was a restore, and without backups the last one lost writes."""
    voter_config, learner_config = (
        replace(config, raft=replace(config.raft, auto_promote=False)) for config in configs_of(tmp_path, 2)
    )
    async with AsyncExitStack() as stack:
        voter = await start(voter_config)
        stack.push_async_callback(voter.stop)

        # The learner receives a table file, and stops.
        learner = await start(learner_config)
        try:
            await until(lambda: leads(voter.node) and learner.node.replica is not None, "both are members")
            await with_a_snapshot([voter, learner])
        finally:
            await learner.stop()
        flip(largest_table(tmp_path, "n1"), 100)

        with pytest.raises(Corrupt) as failure:
            await voter.node.scan("t")
        first_step, *_ = failure.value.remedy.split(";")
        assert "learner" in first_step

        learner = await start(learner_config)
        stack.push_async_callback(learner.stop)
        await until(lambda: learner.node.replica is not None, "the learner has opened its files")
        await run_scrub(voter.node)
        assert len(await keys_of(voter.node)) == ROWS


@pytest.mark.parametrize("found_by", ["read", "scrub"])
async def test_a_leader_is_degraded_while_it_has_a_corrupt_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, found_by: str
) -> None:
    monkeypatch.setattr("neumann.node.replica.files.scrub.PASS_AFTER_CORRUPTION_S", 0.05)
    async with one_node(config_of(tmp_path)) as node:
        await write_rows(node, range(50), {"text": "x" * 50})
        await node.snapshot()
        [path] = table_files(tmp_path, "n1")
        good = Path(shutil.copy(path, tmp_path / "good"))
        flip(path, 100)

        if found_by == "scrub":
            await run_scrub(node)
        else:
            with pytest.raises(Corrupt):
                await node.scan("t")

        status = await node.status()
        assert status["verdict"] == "DEGRADED"
        assert path.name in status["reason"]
        assert status["remedy"]

        # An operator puts a good copy in place.
        good.rename(path)
        await until(lambda: node.gauges()["cluster_safe"] == 1, "the next scrub finds it intact")
        assert len(await keys_of(node)) == 50


async def test_a_scrub_repairs_tables_segments_and_manifests(tmp_path: Path) -> None:
    async with cluster(tmp_path) as running:
        follower = await with_a_snapshot(running)
        node, node_id = follower.node, follower.node.config.node.id
        manifests = (tmp_path / node_id / "store").glob("*.manifest")
        manifest = max(manifests, key=lambda path: names.parse_manifest(path.name))
        corrupt = [sealed_segments(tmp_path, node_id)[0], table_files(tmp_path, node_id)[0], manifest]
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

        # The next pass reads those files, and finds them intact.
        node.scrub(begin=True)
        await until(lambda: not node.scrub()["running"], "the scrub has ended")
        assert node.scrub()["damaged"] == 0
        good_segment, good_table, _ = good
        assert node.scrub()["bytes"] > len(good_segment) + len(good_table)


async def test_an_uncommitted_segment_repairs_nothing(tmp_path: Path) -> None:
    """Bug: a former leader had another segment of the same name, which ended with a marker that was never
    committed. It was intact, so it replaced committed entries, and no later scrub noticed."""
    async with cluster(tmp_path) as running:
        follower = await with_a_snapshot(running)
        path = sealed_segments(tmp_path, follower.node.config.node.id)[0]
        good = path.read_bytes()

        # Both peers have only the uncommitted version, so the corrupt segment stays as it is.
        peers = [Path(member.node.paths.wal, path.name) for member in running if member is not follower]
        for peer in peers:
            write_stale(peer)
        flip(path, 90)
        report = await run_scrub(follower.node)
        assert outcomes_in(report) == [(str(path), "unrepaired")]
        assert path.read_bytes()[91:] == good[91:], "the bytes after the flipped one are unchanged"

        # The committed version of one peer repairs it.
        peers[0].write_bytes(good)
        assert (await run_scrub(follower.node))["unrepaired"] == 0
        assert path.read_bytes() == good

        # An uncommitted version on this node counts as corrupt too.
        write_stale(path)
        report = await run_scrub(follower.node)
        assert (report["damaged"], report["unrepaired"]) == (1, 0)
        assert path.read_bytes() == good


def make_unreadable(patch: pytest.MonkeyPatch, *paths: Path) -> None:
    """Make the present content of these files unreadable."""

    def identify(status: os.stat_result) -> tuple[int, int]:
        return status.st_ino, status.st_mtime_ns  # A repaired copy can reuse the inode of a deleted file.

    for path in paths:  # A copy that is written within the same clock tick must still get another mtime.
        os.utime(path, ns=(path.stat().st_atime_ns, path.stat().st_mtime_ns - 10**9))
    bad = {identify(path.stat()) for path in paths}
    pread = RealFile.pread

    def read(file: RealFile, length: int, offset: int) -> bytes:
        if identify(os.fstat(file._fd)) in bad:
            raise OSError(errno.EIO, "Input/output error")
        return pread(file, length, offset)

    patch.setattr(RealFile, "pread", read)


async def test_a_read_error_is_corruption_and_does_not_end_the_pass(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bug: one read error ended the pass. Nothing was reported as corrupt, and the rest was not read."""
    async with one_node(config_of(tmp_path)) as node:
        await write_rows(node, range(50), {"text": "x" * 50})
        await node.snapshot()
        first_segment = sealed_segments(tmp_path, "n1")[0]
        [table] = table_files(tmp_path, "n1")
        flip(table, 100)

        with monkeypatch.context() as patch:
            make_unreadable(patch, first_segment)
            report = await run_scrub(node)

        assert {entry["path"] for entry in report["damage"]} >= {str(first_segment), str(table)}
        assert "Input/output error" in report["damage"][0]["error"]
        assert first_segment.exists()
        assert report["damaged"] == report["unrepaired"] >= 2
        assert not report["last_success"]

        # With both faults gone, the next pass finds nothing.
        flip(table, 100)
        assert (await run_scrub(node))["damaged"] == 0


async def test_an_unreadable_file_is_fetched_from_a_peer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bug: the file stayed as it was until an operator noticed, although every other member had it."""
    async with cluster(tmp_path) as running:
        follower = await with_a_snapshot(running)
        node_id = follower.node.config.node.id
        bad = [sealed_segments(tmp_path, node_id)[0], table_files(tmp_path, node_id)[0]]
        make_unreadable(monkeypatch, *bad)

        report = await run_scrub(follower.node)
        assert report["unrepaired"] == 0
        assert dict(outcomes_in(report)) == {str(path): "repaired" for path in bad}
        assert (await run_scrub(follower.node))["damaged"] == 0


async def test_a_missing_table_is_noticed_and_fetched(tmp_path: Path) -> None:
    """Bug: the scrub only read the tables that were there, and did not miss one that a manifest named."""
    async with cluster(tmp_path) as running:
        follower = await with_a_snapshot(running)
        node_id = follower.node.config.node.id
        path = table_files(tmp_path, node_id)[0]
        good = path.read_bytes()
        path.unlink()

        report = await run_scrub(follower.node)
        assert outcomes_in(report) == [(str(path), "repaired")]
        assert path.read_bytes() == good
        assert report["unrepaired"] == 0


async def test_a_repair_does_not_bring_back_a_dropped_segment(tmp_path: Path) -> None:
    """Bug: the copy took the place of the dropped segment, and each later start found a gap in the log."""
    async with cluster(tmp_path) as running:
        follower = (await with_a_snapshot(running)).node
        path = sealed_segments(tmp_path, follower.config.node.id)[0]
        flip(path, 90)
        replica, loop = follower.replica, asyncio.get_running_loop()
        assert replica is not None
        read = replica.repair.segments.read

        def read_and_drop(name: str, copy: str) -> SegmentSummary:
            """Check the peer's copy, and drop the segment before that copy is put in place."""
            summary = read(name, copy)
            dropped = asyncio.run_coroutine_threadsafe(drop(), loop)
            assert dropped.result(10.0)
            return summary

        async def drop() -> bool:
            has_gone = replica.retention.drop_segment(path.name)
            await until(lambda: not path.exists(), "it is unlinked")
            return has_gone

        replica.repair.segments.read = read_and_drop  # type: ignore[method-assign]

        corruption = Corrupt("planted", detail={"path": str(path)})
        assert not await replica.repair.repair_file(corruption)
        assert not path.exists()
        assert not list((tmp_path / follower.config.node.id / "scratch/repair").iterdir())
        assert not await replica.repair.repair_file(corruption), (
            "a second repair does not bring it back either"
        )


async def test_a_segment_that_is_dropped_during_a_scrub_is_not_reported(tmp_path: Path) -> None:
    """Bug: the scrub reported that the segment was not sealed and committed yet, which was wrong."""
    async with one_node(config_of(tmp_path)) as node:
        await write_rows(node, range(ROWS))
        await node.snapshot()
        await node.restore_point("sealed")
        oldest, newest = sealed_segments(tmp_path, "n1")
        replica, loop = node.replica, asyncio.get_running_loop()
        assert replica is not None
        read = replica.repair.segments.read

        def drop_and_read(name: str, path: str) -> SegmentSummary:
            """Drop the oldest segment while the scrub reads the newest, in the I/O thread."""
            if name == newest.name:
                assert asyncio.run_coroutine_threadsafe(drop(), loop).result(10.0)
            return read(name, path)

        async def drop() -> bool:
            return replica.retention.drop_segment(oldest.name)

        replica.repair.segments.read = drop_and_read  # type: ignore[method-assign]

        report = await run_scrub(node)
        assert not report["damaged"]
        assert not oldest.exists()
        assert newest.exists()
        # Only the open segment is listed as not read.
        assert [entry.partition(": ")[0] for entry in report["not_read"]] == [replica.wal.segments()[-1].path]


async def test_a_silent_peer_is_asked_last_and_briefly(tmp_path: Path) -> None:
    """Bug: a peer behind a network that dropped everything was asked three times for ten seconds before the
    next peer was. Reads and applying waited that long for the repair, and a leader stepped down."""
    async with cluster(tmp_path) as running:
        follower = (await with_a_snapshot(running)).node
        leading = next(member.node for member in running if leads(member.node))
        away = next(member for member in running if member.node not in (follower, leading))

        # A follower asks the leader first.
        assert follower.replica is not None
        assert leading.replica is not None
        assert follower.replica.repair._addresses()[0] == leading.config.node.listen

        # The leader asks a silent member last.
        running.remove(away)
        await away.stop()
        reachable, silent = follower.config.node.listen, away.node.config.node.listen
        peers = leading.replica.repair._addresses
        await until(lambda: peers() == [reachable, silent], "the one that is away comes last")

        # Even if the first peer accepts connections and never replies, the repair ends in time.
        host, _, port = silent.partition(":")
        with socket.create_server((host, int(port))):
            path = largest_table(tmp_path, follower.config.node.id)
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
        bytes_per_s = 50_000
        rate_queries: list[int] = []

        def fixed_rate() -> int:
            rate_queries.append(bytes_per_s)
            return bytes_per_s

        began_s = asyncio.get_running_loop().time()
        node.replica.scrub._bytes_per_s = fixed_rate

        node.scrub(begin=True)
        await until(lambda: not node.scrub()["running"], "the scrub has ended")
        took_s = asyncio.get_running_loop().time() - began_s

        assert took_s >= node.scrub()["bytes"] / bytes_per_s
        assert rate_queries


async def test_a_scrub_that_is_requested_during_the_start_is_made(tmp_path: Path) -> None:
    """Bug: the request was forgotten, but the scrub was reported as running, so it could not be requested
    again. That lasted a minute, or forever if regular scrubs were off.
    """
    config = config_of(tmp_path)
    without_regular_scrubs = replace(config, store=replace(config.store, scrub_bytes_per_s=0))
    async with one_node(without_regular_scrubs) as node:
        await write_rows(node, range(10))
        await node.snapshot()
        assert node.replica is not None
        replica = node.replica

        # Request a pass from a new scrub before it is started.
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


@pytest.mark.parametrize("how", ["deleted", "corrupt footer", "named pipe"])
async def test_a_member_fetches_a_missing_table_and_starts(tmp_path: Path, how: str) -> None:
    async with cluster(tmp_path) as running:
        follower = await with_a_snapshot(running)
        node_id = follower.node.config.node.id
        running.remove(follower)
        await follower.stop()
        path = largest_table(tmp_path, node_id)
        good = path.read_bytes()

        if how == "corrupt footer":
            flip(path, len(good) - 10)
        else:
            path.unlink()
        if how == "named pipe":
            os.mkfifo(path)

        restarted = await start(follower.node.config)
        running.append(restarted)
        await until(lambda: restarted.node.serving()[0], "it serves")
        assert path.read_bytes() == good
        assert len(await keys_of(restarted.node)) == ROWS


@pytest.mark.parametrize("pattern", ["store/*.manifest", "raft/identity"])
@pytest.mark.parametrize("how", ["flipped", "named pipe"])
async def test_a_node_does_not_wait_for_a_file_that_no_peer_can_give(
    tmp_path: Path, pattern: str, how: str
) -> None:
    """Bug: if something other than a regular file was in the place of the table, the node waited forever for
    a peer's copy.
    """
    async with cluster(tmp_path) as running:
        follower = await with_a_snapshot(running)
        running.remove(follower)
        await follower.stop()

        shutil.rmtree(tmp_path / follower.node.config.node.id / "raft/snapshots")
        corrupt = sorted((tmp_path / follower.node.config.node.id).glob(pattern))
        assert corrupt
        for path in corrupt:
            if how == "flipped":
                flip(path, 20)
            else:
                path.unlink()
                os.mkfifo(path)

        restarted = await start(follower.node.config)
        running.append(restarted)
        # Without a manifest, an operator must rejoin the node. Without its identity it recovers alone.
        if pattern == "store/*.manifest":
            await until(
                lambda: "neumann-admin rejoin" in restarted.node.serving()[2], "it reports the remedy"
            )
            assert any(str(path) in restarted.node.serving()[1] for path in corrupt)
            await restarted.node.rejoin()
        await until(lambda: restarted.node.serving()[0], "it serves")


@pytest.mark.parametrize("how", ["flipped", "named pipe"])
async def test_a_segment_that_the_start_skipped_is_repaired_and_held_again(tmp_path: Path, how: str) -> None:
    async with cluster(tmp_path) as running:
        follower = await with_a_snapshot(running)
        node_id = follower.node.config.node.id
        running.remove(follower)
        await follower.stop()
        first_segment = sealed_segments(tmp_path, node_id)[0]
        good = first_segment.read_bytes()
        if how == "flipped":
            flip(first_segment, 70)
        else:
            first_segment.unlink()
            os.mkfifo(first_segment)

        # The node starts without that segment. It has lost nothing that it needs, so it gets no voting floor.
        restarted = await start(follower.node.config)
        running.append(restarted)
        replica = restarted.node.replica
        assert replica is not None
        assert replica.wal.base.index > 0
        assert replica.raft.floor == (0, 0)

        await until(lambda: replica.wal.base.index == 0, "the log is complete again")
        assert first_segment.read_bytes() == good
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

        # The follower restarts with a corrupt first segment, of which no peer has a good copy.
        first_segment = sealed_segments(tmp_path, follower.node.config.node.id)[0]
        good = first_segment.read_bytes()
        flip(first_segment, 70)
        for member in running:
            write_stale(Path(member.node.paths.wal, first_segment.name))
        running.append(await start(follower.node.config))
        await with_a_snapshot(running)
        restarted = running[-1].node
        assert restarted.replica is not None
        assert restarted.replica.wal.base.index > 0

        # The scrub below would share a repair that is still under way, and so its failure.
        repair = restarted.replica.repair
        await until(lambda: repair.unrepaired and not restarted.scrub()["running"], "the repair has failed")

        # After another snapshot, a peer has one. The first pass repairs it, and the second reports nothing.
        Path(running[0].node.paths.wal, first_segment.name).write_bytes(good)
        await run_scrub(restarted)
        assert restarted.replica.wal.base.index == 0
        assert first_segment.read_bytes() == good
        await run_scrub(restarted)
    assert caplog.text.count("the log now starts after entry 0") == 1


@pytest.mark.parametrize("how", ["flipped", "cut short"])
async def test_a_leader_repairs_a_segment_before_it_sends_it(tmp_path: Path, how: str) -> None:
    """Bug: the leader sent the corrupt bytes, and the follower refused them as malformed, again and again.
    The leader did not notice before its next scrub. It did not repair a truncated file either.
    """
    async with cluster(tmp_path) as running:
        leading = next(member.node for member in running if leads(member.node))
        follower = next(member for member in running if member.node is not leading)
        running.remove(follower)
        await follower.stop()

        # The follower misses several segments, which the leader will have to read from its disk.
        assert leading.replica is not None
        leading.replica.wal._cache.bytes_max = 1000
        wal, limit = leading.replica.wal, leading.config.wal.segment_bytes_max
        for number in range(8):
            await write_rows(leading, range(number * 50, (number + 1) * 50), "x" * 5000)
            await until(lambda: wal.open_segment_bytes < limit, "the next tick has sealed a full segment")
        path = sealed_segments(tmp_path, leading.config.node.id)[1]
        good = path.read_bytes()

        if how == "flipped":
            flip(path, 10_000)
        else:
            os.truncate(path, 10_000)

        restarted = await start(follower.node.config)
        running.append(restarted)
        await until(lambda: restarted.node.applied_index >= leading.applied_index, "it has caught up")
        assert path.read_bytes() == good
        # The segment can be read after the rename, but the repair is counted only when the rename is durable.
        await until(lambda: bool(leading.gauges()["corruption_total"]), "it is counted")
        assert leading.gauges()["corruption_total"] == {("segment", "repaired"): 1}
