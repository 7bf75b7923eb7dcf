"""No request of a backup reads the rows of the store or waits for their count, so none outlasts a timeout."""

import asyncio
from dataclasses import replace
from functools import partial

import pytest

from neumann.backup.files.access import opened
from neumann.backup.files.repository import CLUSTER
from neumann.backup.remote import RemoteCluster
from neumann.backup.take import take_backup
from neumann.cli.backups.backup import _request_over_http
from neumann.cli.call import Call
from neumann.cli.http_client import Endpoint, describe_cluster
from neumann.cli.rows.node_rows import NodeRows
from neumann.client.backup import back_up
from neumann.node.admin import counting
from neumann.node.admin.operations import OPERATIONS
from neumann.storage.store.view import View

pytestmark = pytest.mark.integration


async def back_up_by_rpc(web, repository):
    return await back_up(
        lambda name, inputs: web.node.admin.call(f"op.{name}", inputs), repository, "", "", None
    )


async def back_up_by_http(web, repository):
    def work():
        cluster = RemoteCluster(partial(_request_over_http, Endpoint(web.url, timeout_s=60)))
        with opened(str(repository), "") as (env, files):
            return take_backup(files, cluster, env.clock)

    return await asyncio.to_thread(work)


@pytest.fixture
async def repository(web, tmp_path):
    for key in "abc":
        await web.request("PUT", f"/kv/t/{key}", 1)
    (tmp_path / "repository").mkdir()
    return tmp_path / "repository"


@pytest.mark.parametrize("take", [back_up_by_rpc, back_up_by_http])
async def test_requests_neither_read_rows_nor_wait_for_the_count(web, repository, monkeypatch, take):
    counts, rows_read, polled = web.node.counts, [], asyncio.Event()
    runs, poll, here = View.runs, counts.poll, counts.here

    def counted_runs(*arguments, **options):
        for run in runs(*arguments, **options):
            rows_read.extend(run.keys)
            yield run

    async def noted_poll(*arguments, **options):
        result = await poll(*arguments, **options)
        polled.set()
        return result

    async def count_after_the_first_poll(snapshot_id):
        await polled.wait()
        return await here(snapshot_id)

    monkeypatch.setattr(View, "runs", counted_runs)
    monkeypatch.setattr(counting, "_WAIT_S", 3600)
    monkeypatch.setattr(counts, "poll", noted_poll)
    monkeypatch.setattr(counts, "here", count_after_the_first_poll)
    async with asyncio.timeout(120):
        assert (await take(web, repository)).rows == 3
    assert not rows_read
    info = (await web.request("GET", "/admin/cluster")).body
    assert info["rows"] == 3
    assert rows_read
    with opened(str(repository), "") as (_, files):
        stored = files.read_records(CLUSTER)["info"]
    assert stored["rows"] == 3
    assert info.keys() <= stored.keys()


async def test_a_node_that_refuses_the_flags_is_backed_up(web, repository, monkeypatch):
    for name in ("cluster_info", "snapshot_content"):
        monkeypatch.setitem(OPERATIONS, name, replace(OPERATIONS[name], query=()))
    run = web.node.admin.run
    monkeypatch.setattr(web.node.admin, "run", partial(run, count=True, wait=True))
    assert (await back_up_by_rpc(web, repository)).rows == 3


async def test_an_export_gets_the_time_without_a_count(web, repository, monkeypatch):
    """Bug: one expiring row made the export of any table read the whole store in one request."""
    counted, count = [], View.count
    monkeypatch.setattr(View, "count", lambda view: counted.append(view) or count(view))
    source = NodeRows(Call(web.url, None, "text", None, None, 60.0, True))
    now_ns, restores = await asyncio.to_thread(source.time)
    assert now_ns
    assert not restores
    assert not counted


async def test_a_node_that_refuses_the_flag_is_described(web, repository):
    def get_with_unknown_flags(path, params):
        return Endpoint(web.url, timeout_s=60).get(path, {f"unknown_{name}": False for name in params})

    assert (await asyncio.to_thread(describe_cluster, get_with_unknown_flags)).body["rows"] == 3
