"""A backup, its verification and the expiry share one helper process.

`RealJobs` runs jobs in child processes. That of the backup steps waits _NEXT_STEP_S for the next step, and
ends after the expiry, which is the last one. `own_children()` returns the ids of this process's children.
"""

import asyncio

import pytest

import neumann.sync
from neumann.config.by_name import encode_config
from neumann.embedded.options import config_of
from neumann.env import helper_jobs
from neumann.errors import NeumannError
from neumann.node.protection.job_requests import EXPIRE_BACKUPS, TAKE_BACKUP, VERIFY_BACKUP
from tests.support.process import own_children
from tests.support.repositories import created

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def params(tmp_path_factory):
    """The parameters for both a verification and an expiry, of a repository with one backup."""
    data, backups = tmp_path_factory.mktemp("data"), tmp_path_factory.mktemp("backups")
    with neumann.sync.open(data) as db:
        db.put("t", "k", 1)
        backup = db.backup(created(backups))
        timeline = db.status()["timeline"]
    config = encode_config(config_of(str(data), "embedded", {}))
    return {"config": config, "location": str(backups), "backup": backup.id, "timeline": timeline}


@pytest.fixture
async def jobs(monkeypatch):
    """A job runner whose helper waits an hour for the next step."""
    monkeypatch.setattr(helper_jobs, "_NEXT_STEP_S", 3600)
    jobs = helper_jobs.RealJobs()
    yield jobs
    await jobs.close()


@pytest.mark.parametrize("end", ["expiry", "error", "close", "no job"])
async def test_the_process_serves_the_next_step_until_it_ends(jobs, params, end, monkeypatch):
    other_children = own_children()
    other_tasks = asyncio.all_tasks()

    # Two jobs run in the same process.
    await jobs.run(VERIFY_BACKUP, params, is_idle=True)
    [helper] = own_children() - other_children
    await jobs.run(VERIFY_BACKUP, params, is_idle=True)
    assert own_children() - other_children == {helper}

    match end:
        case "expiry":
            await jobs.run(EXPIRE_BACKUPS, params, is_idle=True)
        case "error":
            with pytest.raises(NeumannError):
                await jobs.run(TAKE_BACKUP, {}, is_idle=True)  # Its parameters are missing.
        case "close":
            await jobs.close()
        case "no job":
            monkeypatch.setattr(helper_jobs, "_NEXT_STEP_S", 0)
            for _ in range(2):  # The wait after the first job must not end the second one.
                await jobs.run(VERIFY_BACKUP, params, is_idle=True)

    # That process ends.
    new_tasks = asyncio.all_tasks() - other_tasks
    await asyncio.wait_for(asyncio.gather(*new_tasks, return_exceptions=True), 60)
    assert not own_children() - other_children
