"""A backup, its check and the expiry share one helper process."""

import asyncio

import pytest

import neumann.sync
from neumann.config.by_name import encode_config
from neumann.embedded.options import config_of
from neumann.env import helper_jobs
from neumann.errors import NeumannError
from neumann.node.protection.helper_jobs import EXPIRE_BACKUPS, TAKE_BACKUP, VERIFY_BACKUP
from tests.support.process import own_children

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def params(tmp_path_factory):
    """The parameters of both a check and an expiry."""
    data, backups = tmp_path_factory.mktemp("data"), tmp_path_factory.mktemp("backups")
    with neumann.sync.open(data) as db:
        db.put("t", "k", 1)
        backup, timeline = db.backup(backups), db.status()["timeline"]
    config = encode_config(config_of(str(data), "embedded", {}))
    return {"config": config, "location": str(backups), "backup": backup.id, "timeline": timeline}


@pytest.fixture
async def jobs(monkeypatch):
    monkeypatch.setattr(helper_jobs, "_NEXT_STEP_S", 3600)
    jobs = helper_jobs.RealJobs()
    yield jobs
    await jobs.close()


@pytest.mark.parametrize("end", ["expiry", "error", "close", "no job"])
async def test_the_process_serves_the_next_step_until_it_ends(jobs, params, end, monkeypatch):
    others, tasks = own_children(), asyncio.all_tasks()
    await jobs.run(VERIFY_BACKUP, params, is_idle=True)
    [helper] = own_children() - others
    await jobs.run(VERIFY_BACKUP, params, is_idle=True)
    assert own_children() - others == {helper}
    match end:
        case "expiry":
            await jobs.run(EXPIRE_BACKUPS, params, is_idle=True)
        case "error":
            with pytest.raises(NeumannError):
                await jobs.run(TAKE_BACKUP, {}, is_idle=True)
        case "close":
            await jobs.close()
        case "no job":
            monkeypatch.setattr(helper_jobs, "_NEXT_STEP_S", 0)
            for _ in range(2):  # The wait after the first job must not end the second one.
                await jobs.run(VERIFY_BACKUP, params, is_idle=True)
    await asyncio.wait_for(asyncio.gather(*asyncio.all_tasks() - tasks, return_exceptions=True), 60)
    assert not own_children() - others
