"""A protected store whose runs are all shorter than its pending merge of table files.

A stop cancels a merge, the next run starts it over, and meanwhile no other merge can begin. So once the merge
is *overdue*, a stop waits up to WAIT_S_MAX for it, out of the SHUTDOWN_S that it has in all.
`compaction.FAN` is the number of table files that fill a tier.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory.
"""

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


async def short_runs(cluster, monkeypatch, merge_s, runs=RUNS):
    """Order a large merge that takes `merge_s`, and then restart often. Each run adds a table file.

    Returns the number of table files in each run, and the duration of each stop.
    """
    world = cluster.world
    real_merge = Checkpointer._run_merge

    async def slow_merge(self, params):
        await asyncio.sleep(merge_s)
        return await real_merge(self, params)

    monkeypatch.setattr(compaction, "SMALL_MERGE_BYTES_MAX", 0)  # Every merge counts as large.
    monkeypatch.setattr(Checkpointer, "_run_merge", slow_merge)
    await cluster.start(upload_interval=3600.0)
    [host] = world.hosts
    await world.write()
    host.process.run(host.node.replica.full_merges.order)

    table_file_counts = []
    stops_s = []
    for _ in range(runs):
        await world.write()
        await cluster.call("snapshot")
        table_file_counts.append(len(host.node.replica.manifest.tables))
        await world.write()

        began_s = world.loop.time()
        await host.stop()
        stops_s.append(world.loop.time() - began_s)
        assert cluster.is_uploaded()
        await host.boot()
        await asyncio.sleep(1)
    return table_file_counts, stops_s


def modules_that_warned(caplog):
    return {record.module for record in caplog.records if record.levelname == "WARNING"}


@pytest.mark.release
@simulated
async def test_a_few_stops_wait_so_that_table_files_do_not_pile_up(cluster, monkeypatch, caplog):
    """Bug: every run started the merge over, and it blocked all others forever."""
    table_file_counts, stops_s = await short_runs(cluster, monkeypatch, merge_s=WAIT_S_MAX - 1)

    assert max(table_file_counts) <= 3 * compaction.FAN
    waiting_stops = sum(stop_s > WAIT_S_MAX / 2 for stop_s in stops_s)
    assert 0 < waiting_stops <= RUNS / compaction.FAN
    assert not modules_that_warned(caplog), "the wait must leave time for the last upload"


@pytest.mark.release
@pytest.mark.parametrize("is_expected", [False, True])
@simulated
async def test_a_stop_warns_of_a_merge_that_takes_too_long(cluster, monkeypatch, caplog, is_expected):
    """If the merge is expected to take too long, the stop does not even begin to wait."""
    if is_expected:
        monkeypatch.setattr(compaction, "expected_s", lambda inputs: 600)

    _, stops_s = await short_runs(cluster, monkeypatch, merge_s=600)

    assert max(stops_s) < (WAIT_S_MAX / 2 if is_expected else SHUTDOWN_S)
    assert modules_that_warned(caplog) == {"overdue_merge"}


async def overdue_run(cluster, monkeypatch):
    """Return the host in the first run whose stop would wait."""
    await short_runs(cluster, monkeypatch, merge_s=WAIT_S_MAX - 1, runs=compaction.FAN - 1)
    await cluster.call("snapshot")
    return cluster.world.hosts[0]


@simulated
async def test_a_stop_installs_a_finished_merge_of_any_size(cluster, monkeypatch, caplog):
    """Bug: it discarded the result, and warned that the run was too short."""
    monkeypatch.setattr(compaction, "expected_s", lambda inputs: 600)
    monkeypatch.setattr(compaction, "is_optional", lambda manifest: False)  # so it waits for a snapshot
    host = await overdue_run(cluster, monkeypatch)
    await asyncio.sleep(WAIT_S_MAX)  # The merge finishes.
    store = host.node.replica.store
    pending = store.manifest.compaction

    await host.stop()

    assert store.manifest.compaction != pending
    assert not modules_that_warned(caplog)


@simulated
async def test_the_wait_leaves_time_for_the_last_upload(cluster, monkeypatch, caplog):
    """Bug: only 2 s were left for the upload and its confirmation."""
    host = await overdue_run(cluster, monkeypatch)
    real_finish = Leadership.finish
    upload_s = 6

    async def slow_finish(self, through):
        await asyncio.sleep(upload_s)
        await real_finish(self, through)

    monkeypatch.setattr(Leadership, "finish", slow_finish)

    began_s = cluster.world.loop.time()
    await host.stop()

    assert cluster.world.loop.time() - began_s > WAIT_S_MAX / 2 + upload_s
    assert not modules_that_warned(caplog)
