"""An archive that falls behind: limits that refuse writes or drop the backlog, and segments that a leader
lacks."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from neumann import config
from neumann.backup.archive.catalog import Catalog
from neumann.backup.archive.log_check import check_log
from neumann.env.clock import RealClock
from neumann.env.disk import RealDisk
from neumann.errors import ArchiveGap, BackPressure, ConfigError
from neumann.format.frame import FrameHeader, Kind
from neumann.node.node import Node
from neumann.node.replica import archive_lag
from neumann.node.replica.archive_lag import ArchiveLag
from neumann.node.replica.replica import Replica
from neumann.node.status.verdict import verdict
from neumann.runtime import real_env
from tests.support.nodes import (
    TIMEOUT_S,
    config_of,
    configs_of,
    is_formed,
    leads,
    one_node,
    put,
    rounds,
    start,
    write_rows,
)
from tests.support.polling import until

pytestmark = pytest.mark.integration

SECOND = 1_000_000_000


def replica_of(node: Node) -> Replica:
    assert node.replica is not None
    return node.replica


def through(node: Node) -> int:
    return replica_of(node).state.archiving.through


def settings(root: Path, **wal: Any) -> dict[str, Any]:
    """Archive with cp, which fails while the file `fail` exists. Segments are sealed on request only."""
    (root / "archive").mkdir(exist_ok=True)
    command = f"test ! -e {root}/fail && cp %p {root}/archive/%f"
    return {"archive_command": command, "archive_timeout": 600.0, "retain_entries": 0, **wal}


async def fill(node: Node, until_refused: bool) -> BackPressure | None:
    """Write and seal until writes are refused, or enough segments exist."""
    for number in range(40):
        try:
            await node.write(put(f"{number}", "x" * 20_000))
        except BackPressure as refused:
            assert until_refused
            return refused
        replica_of(node).duties.propose_marker(seal=True)
        await asyncio.sleep(0.02)
    return None


async def test_writes_are_refused_above_the_backlog_and_continue_below(tmp_path: Path) -> None:
    """R1: the limit bounds the loss if all disks are lost. Reads go on."""
    (tmp_path / "fail").touch()
    bound = settings(tmp_path, archive_backlog_bytes_max=100_000)
    async with one_node(config_of(tmp_path, **bound)) as node:
        refused = await fill(node, True)
        assert isinstance(refused, BackPressure)
        assert "archive_backlog_bytes_max 100000" in str(refused)
        assert await node.get("t", "0") is not None
        status = await node.status()
        assert status["verdict"] == "DEGRADED"
        assert status["archive"]["backlog_bytes"] > 100_000
        gauges = node.gauges()
        assert gauges["archive_backlog_bytes"] > 100_000
        assert gauges["archive_backlog_segments"] >= 5
        assert gauges["archive_lag_entries"] == status["archive"]["lag_entries"] >= 5
        (tmp_path / "fail").unlink()

        async def writes() -> bool:
            try:
                await node.write(put("again"))
            except BackPressure:
                return False
            return True

        async with asyncio.timeout(20):
            while not await writes():
                await asyncio.sleep(0.05)
        # A stop kills `cp` in the middle of a file.
        await until(lambda: node.gauges()["archive_backlog_segments"] == 0, "all that is sealed is archived")
    assert check_log(Catalog(RealDisk(), f"{tmp_path}/archive"), bodies=True).problems == []


async def test_writes_are_refused_above_the_lag_in_seconds(tmp_path: Path) -> None:
    (tmp_path / "fail").touch()
    bound = settings(tmp_path, archive_lag_max_s=0.4, archive_timeout=0.1)
    async with one_node(config_of(tmp_path, **bound)) as node:
        await node.write(put("first"))
        await until(lambda: replica_of(node).write_gate() is not None, "writes are refused")
        with pytest.raises(BackPressure, match=r" 0\.4 s"):
            await node.write(put("second"))
        (tmp_path / "fail").unlink()
        await until(lambda: replica_of(node).write_gate() is None, "writes go on")
        await node.write(put("third"))


class SetBack(RealClock):
    """A wall clock that the test can set."""

    ahead_ns = 3600 * 10**9

    def wall_ns(self) -> int:
        return super().wall_ns() + self.ahead_ns


async def test_the_limit_holds_after_the_clock_was_set_back(tmp_path: Path) -> None:
    """Bug: the clock was set back by an hour, so the log's time was ahead of it, and no entry looked old. For
    that hour the lag was 0, the status was healthy, and writes went on, whatever the archive did."""
    (tmp_path / "fail").touch()
    bound = settings(tmp_path, archive_lag_max_s=0.4, archive_timeout=0.1)
    clock = SetBack()
    async with one_node(config_of(tmp_path, **bound), replace(real_env(), clock=clock)) as node:
        await node.write(put("an hour ahead"))
        clock.ahead_ns = 0
        await until(lambda: replica_of(node).write_gate() is not None, "writes are refused")
        status = (await node.status())["archive"]
        assert status["lag_seconds"] > 0.4
        (tmp_path / "fail").unlink()
        await until(lambda: replica_of(node).write_gate() is None, "writes go on")
        await node.write(put("behind it in the log"))
        await node.archive_flush(20.0)
        assert (await node.status())["archive"]["lag_seconds"] == 0


def test_the_lag_is_that_of_the_oldest_entry_that_is_not_archived() -> None:
    """Bug: entries within 0.2 s of an archived one had no sample of their own, and counted as archived."""
    samples = ArchiveLag()
    for index, time_ns in ((1, SECOND), (2, SECOND + 1), (3, SECOND + 2), (4, 5 * SECOND)):
        samples.note(FrameHeader(index, index, 1, Kind.DATA, time_ns, 0, 0, 0, 0), 100 * SECOND + time_ns)
    now = (7 * SECOND, 107 * SECOND)
    assert samples.age_after_ns(0, *now) == 6 * SECOND
    assert samples.age_after_ns(2, *now) == 6 * SECOND
    assert samples.age_after_ns(3, *now) == 2 * SECOND
    assert samples.age_after_ns(3, 0, now[1]) == 2 * SECOND, "the wall clock was set back"
    assert samples.age_after_ns(3, 9999 * SECOND, now[1]) == 2 * SECOND, "the wall clock jumped ahead"
    assert samples.age_after_ns(4, *now) == 0


def test_the_lag_grows_as_long_as_the_archive_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: after 5.5 hours the oldest sample was dropped for each new one, and the lag stopped growing."""
    monkeypatch.setattr(archive_lag, "_LAG_SAMPLES_MAX", 8)
    samples = ArchiveLag()
    for second in range(1, 101):
        for index, kind in ((2 * second, Kind.DATA), (2 * second + 1, Kind.MARKER)):
            samples.note(FrameHeader(index, index, 1, kind, second * SECOND, 0, 0, 0, 0), second * SECOND)
        assert samples.age_after_ns(0, 101 * SECOND, 101 * SECOND) == 100 * SECOND
        assert samples.entries_after(0) == second
    assert samples.entries_after(201) == 0, "the newest is exact"
    ages = [samples.age_after_ns(2 * s + 1, 101 * SECOND, 101 * SECOND) / SECOND for s in range(1, 101)]
    assert ages == sorted(ages, reverse=True)
    assert ages[-1] == 0
    assert all(100 - s <= age <= 101 for s, age in enumerate(ages, 1)), "never less than it is"


def test_entries_are_counted_from_the_start_of_a_long_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: the oldest count had been dropped, so all entries since the start of the node were reported as not
    archived."""
    monkeypatch.setattr(archive_lag, "_LAG_SAMPLES_MAX", 8)
    samples = ArchiveLag()
    for index in range(1, 101):
        kind = Kind.MARKER if index % 2 == 0 else Kind.DATA
        samples.note(FrameHeader(index, index, 1, kind, SECOND, 0, 0, 0, 0), SECOND)
    assert samples.entries_after(2) == 49


def test_archived_samples_are_dropped_although_nobody_asks_for_the_lag() -> None:
    """Bug: a follower whose status was never read kept five samples a second."""
    samples = ArchiveLag()
    for index in range(1, 101):
        samples.note(FrameHeader(index, index, 1, Kind.DATA, index * SECOND, 0, 0, 0, 0), index * SECOND)
    samples.archived([], 99)
    assert len(samples._samples) == 1
    assert samples.age_after_ns(99, 0, 103 * SECOND) == 3 * SECOND


def test_the_lag_of_entries_from_before_this_start_begins_with_their_age() -> None:
    samples = ArchiveLag()
    samples.note(FrameHeader(1, 1, 1, Kind.DATA, 5 * SECOND, 0, 0, 0, 0))
    assert samples.age_after_ns(0, 7 * SECOND, 50 * SECOND) == 2 * SECOND
    assert samples.age_after_ns(0, 0, 53 * SECOND) == 5 * SECOND


async def test_a_backlog_above_the_limit_is_dropped_if_configured(tmp_path: Path) -> None:
    """pgBackRest's archive-push-queue-max reports `archived` and drops the segments. Here a `break` shows it
    to everybody, the log may be dropped, and a new snapshot makes recovery possible again."""
    bound = settings(tmp_path, archive_backlog_bytes_max=100_000, archive_backlog_action="break")
    async with one_node(config_of(tmp_path, **bound)) as node:
        await write_rows(node, range(3))
        await node.archive_flush(10.0)
        (tmp_path / "fail").touch()
        before = through(node)
        assert await fill(node, False) is None
        await until(lambda: through(node) > before, "a break is declared")
        await until(lambda: replica_of(node).snapshots.newest[0] > before, "a snapshot is made")
        assert node.gauges()["archive_broken"] == 1
        assert (await node.status())["archive"]["broken"]
        (tmp_path / "fail").unlink()
        is_flushed = False
        while not is_flushed:
            await node.write(put("last"))
            with contextlib.suppress(ArchiveGap):  # a last break may come before the next try
                is_flushed = bool(await node.archive_flush(20.0))
    found = check_log(Catalog(RealDisk(), f"{tmp_path}/archive"), bodies=True)
    assert found.problems
    assert all(isinstance(error, ArchiveGap) for error in found.problems)
    async with one_node(config_of(tmp_path, **bound)) as node:
        assert node.gauges()["archive_last_index"] > before


async def test_a_verdict_declares_no_break(tmp_path: Path) -> None:
    """The log of changes computes one twice a second."""
    (tmp_path / "fail").touch()
    async with one_node(config_of(tmp_path, **settings(tmp_path))) as node:
        await fill_some(node)
        unbounded, before = node.config, through(node)
        wal = replace(unbounded.wal, archive_backlog_bytes_max=1, archive_backlog_action="break")
        node.take_config(replace(unbounded, wal=wal))
        verdict(replica_of(node), None)
        node.take_config(unbounded)  # before any tick
        await rounds(replica_of(node))
        await node.write(put("later"))
        assert through(node) == before


async def test_a_flush_of_what_is_given_up_fails(tmp_path: Path) -> None:
    """Bug: archive-flush ended with success although the archive had not got what it waited for."""
    bound = settings(tmp_path, archive_backlog_bytes_max=100_000, archive_backlog_action="break")
    (tmp_path / "fail").touch()
    async with one_node(config_of(tmp_path, **bound)) as node:
        flushing = asyncio.create_task(node.archive_flush(TIMEOUT_S))
        await fill(node, False)
        with pytest.raises(ArchiveGap, match="is not in the archive: the leader has skipped it"):
            await flushing


def test_a_lag_limit_below_archive_timeout_is_refused() -> None:
    text = '[node]\nid = "n1"\n[wal]\narchive_lag_max_s = 30\n'
    with pytest.raises(ConfigError, match=r"archive_lag_max_s.*archive_timeout of 60"):
        config.load(text, "config.toml", {}, {})
    config.load(text + "archive_timeout = 10\n", "config.toml", {}, {})


async def test_a_new_leader_archives_what_it_lacks_from_a_follower(tmp_path: Path) -> None:
    """Bug: the new leader reported `missing` for ever, although two followers had the segments."""
    (tmp_path / "fail").touch()
    configs = [
        config_of(tmp_path, one.node.id, dict(one.node.peers), **settings(tmp_path))
        for one in configs_of(tmp_path, 3)
    ]
    running = [await start(one) for one in configs]
    try:
        await until(lambda: is_formed(running), "3 voters")
        node = next(one.node for one in running if leads(one.node))
        await fill_some(node)
        lose(node)
        (tmp_path / "fail").unlink()
        await until(lambda: through(node) > 0, "it goes on")
        await node.archive_flush(20.0)
        assert node.gauges()["archive_broken"] == 0
        assert not any(Path(f"{tmp_path}/{node.config.node.id}/scratch").glob("*.wal"))
    finally:
        await asyncio.gather(*(one.stop() for one in running))
    found = check_log(Catalog(RealDisk(), f"{tmp_path}/archive"), bodies=True)
    assert found.problems == []
    assert found.ranges[0].first_index == 1


async def test_segments_that_no_voter_has_become_a_break_and_a_snapshot(tmp_path: Path) -> None:
    (tmp_path / "fail").touch()
    async with one_node(config_of(tmp_path, **settings(tmp_path))) as node:
        await fill_some(node)
        lost = lose(node)
        (tmp_path / "fail").unlink()
        await until(lambda: through(node) >= lost, "a break is declared")
        assert node.gauges()["archive_broken"] == 1
        await node.write(put("last"))
        await node.archive_flush(20.0)
        await until(lambda: replica_of(node).snapshots.newest[0] > lost, "a snapshot behind it")
        status = await node.status()
        assert (status["verdict"], status["archive"]["state"]) == ("DEGRADED", "trouble")
        assert status["remedy"]
        assert node.gauges()["archive_broken"] == 1
        assert not status["notes"]
        await node.snapshot()  # as each base backup does, even one that then fails
        [note] = (await node.status())["notes"]
        assert note["step"] == "archive"
        assert "neumann-admin drill" in note["remedy"]
        assert (await node.status())["verdict"] == "SAFE"
        assert node.gauges()["archive_broken"] == 0
    found = check_log(Catalog(RealDisk(), f"{tmp_path}/archive"), bodies=True)
    assert found.problems == []
    assert found.ranges[0].first_index == lost + 1


async def test_a_stop_waits_for_the_command_of_an_earlier_leadership(tmp_path: Path) -> None:
    """Bug: a leader that stepped down cancelled its archiver and forgot it, before its command had ended."""
    running = []

    async def slow_to_end(*command: Any) -> Any:
        running.append(command)
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(1.0)
            running.remove(command)

    env = replace(real_env(), run_command=slow_to_end)
    async with one_node(config_of(tmp_path, **settings(tmp_path)), env) as node:
        await until(lambda: bool(running), "the command runs")
        replica_of(node).raft.step_down("a test")
        replica_of(node).pump()
    assert running == []


async def fill_some(node: Node) -> None:
    """Make a few sealed segments, none of them archived, and then a published snapshot."""
    await until(lambda: replica_of(node).state.archiving.on, "archiving is on")
    for number in range(5):
        await node.write(put(f"{number}", "x" * 1000))
        replica_of(node).duties.propose_marker(seal=True)
        await asyncio.sleep(0.02)
    await node.snapshot(10.0)
    await node.write(put("more"))


def lose(node: Node) -> int:
    """Drop the log up to the newest snapshot, as an install does. Returns the last dropped index."""
    replica = replica_of(node)
    dropped = replica.wal.drop_before(replica.manifest.point.index)
    assert dropped is not None
    replica.raft.compact_to(replica.wal.base)
    dropped.run()
    return replica.wal.base.index
