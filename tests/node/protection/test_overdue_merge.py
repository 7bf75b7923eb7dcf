"""Runs of a protected store that are all shorter than its pending merge, on a virtual clock."""

import asyncio

import pytest

from neumann.node.lifecycle.overdue_merge import WAIT_S_MAX
from neumann.node.protection.leadership import Leadership
from neumann.node.replica.archive.archiving import SHUTDOWN_S
from neumann.storage.store import compaction
from neumann.storage.store.checkpoint import Checkpointer
from tests.node.protection.simulated import simulated

pytestmark = pytest.mark.integration

RUNS = 4 * compaction.FAN


async def short_runs(it, monkeypatch, merge_s, runs=RUNS):
    """A first run orders a large merge, and each later one adds a table file. Returns the number of table
    files in each run, and the duration of each stop."""
    world, merge = it.world, Checkpointer._run_merge

    async def slow_merge(self, params):
        await asyncio.sleep(merge_s)
        return await merge(self, params)

    monkeypatch.setattr(compaction, "SMALL_MERGE_BYTES_MAX", 0)
    monkeypatch.setattr(Checkpointer, "_run_merge", slow_merge)
    await it.start(upload_interval=3600.0)
    [host], counts, stops_s = world.hosts, [], []
    await world.write()
    host.process.run(host.node.replica.full_merges.order)
    for _ in range(runs):
        await world.write()
        await it.call("snapshot")
        counts.append(len(host.node.replica.manifest.tables))
        await world.write()
        began_s = world.loop.time()
        await host.stop()
        stops_s.append(world.loop.time() - began_s)
        assert it.is_uploaded()
        await host.boot()
        await asyncio.sleep(1)
    return counts, stops_s


def warnings_of(caplog):
    return {record.module for record in caplog.records if record.levelname == "WARNING"}


@simulated
async def test_a_few_stops_wait_so_that_table_files_do_not_pile_up(it, monkeypatch, caplog):
    """Bug: every run started the merge over, and it blocked all others forever."""
    counts, stops_s = await short_runs(it, monkeypatch, merge_s=WAIT_S_MAX - 1)
    assert max(counts) <= 3 * compaction.FAN
    assert 0 < sum(stop_s > SHUTDOWN_S for stop_s in stops_s) <= RUNS / compaction.FAN
    assert not warnings_of(caplog), "the wait must leave time for the last upload"


@pytest.mark.parametrize("is_expected", [False, True])
@simulated
async def test_a_stop_warns_of_a_merge_that_takes_too_long(it, monkeypatch, caplog, is_expected):
    if is_expected:
        monkeypatch.setattr(compaction, "expected_s", lambda inputs: 600)
    _, stops_s = await short_runs(it, monkeypatch, merge_s=600)
    assert max(stops_s) < SHUTDOWN_S + (0 if is_expected else WAIT_S_MAX)
    assert warnings_of(caplog) == {"overdue_merge"}


async def overdue_run(it, monkeypatch):
    """Returns the host in the first run whose stop would wait."""
    await short_runs(it, monkeypatch, merge_s=WAIT_S_MAX - 1, runs=compaction.FAN - 1)
    await it.call("snapshot")
    return it.world.hosts[0]


@simulated
async def test_a_stop_installs_a_finished_merge_of_any_size(it, monkeypatch, caplog):
    """Bug: it discarded the result, and warned that the run was too short."""
    monkeypatch.setattr(compaction, "expected_s", lambda inputs: 600)
    monkeypatch.setattr(compaction, "is_optional", lambda manifest: False)  # so it waits for a snapshot
    host = await overdue_run(it, monkeypatch)
    await asyncio.sleep(WAIT_S_MAX)
    store = host.node.replica.store
    pending = store.manifest.compaction
    await host.stop()
    assert store.manifest.compaction != pending
    assert not warnings_of(caplog)


@simulated
async def test_the_wait_takes_no_time_from_the_last_upload(it, monkeypatch, caplog):
    """Bug: only 2 s were left for the upload and its confirmation."""
    host, finish = await overdue_run(it, monkeypatch), Leadership.finish

    async def slow_finish(self, through):
        await asyncio.sleep(SHUTDOWN_S / 2)
        await finish(self, through)

    monkeypatch.setattr(Leadership, "finish", slow_finish)
    began_s = it.world.loop.time()
    await host.stop()
    assert it.world.loop.time() - began_s > SHUTDOWN_S
    assert not warnings_of(caplog)
