"""A job that falls due while Python exits stays in the store.

The job store reads a private name of Python to notice the exit. This test fails if that name goes.
"""

import pytest
from apscheduler.schedulers.background import BackgroundScheduler

import neumann.sync
from neumann.contrib.apscheduler import NeumannJobStore
from tests.embedded.driving import run_program

pytestmark = pytest.mark.integration

# The exit waits for `outlast_main_thread`, which lets the scheduler wake up once meanwhile.
PROGRAM = """
import atexit, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
import neumann.sync
from neumann.contrib.apscheduler import NeumannJobStore, NeumannScheduler

db = neumann.sync.open(sys.argv[1])
scheduler = NeumannScheduler(jobstores={"default": NeumannJobStore(db)})
scheduler.start(paused=True)
atexit.register(scheduler.shutdown)
due = datetime(2020, 1, 1, tzinfo=UTC)
scheduler.add_job(print, "date", run_date=due, id="once")
scheduler.add_job(print, "interval", days=1, next_run_time=due, id="daily")

def outlast_main_thread():
    try:
        with ThreadPoolExecutor() as pool:
            while pool.submit(time.sleep, 0.01).result() is None:
                pass
    except RuntimeError:  # Python has begun to exit.
        scheduler.resume()
        print("next wakeup:", scheduler._process_jobs())

threading.Thread(target=outlast_main_thread).start()
"""


def test_jobs_that_are_due_during_the_exit_stay_due(tmp_path):
    """Bug: the executor refused the jobs, but their runs were recorded. That deleted the one-off job."""
    done = run_program(PROGRAM, tmp_path)

    with neumann.sync.open(tmp_path) as db:
        job_store = NeumannJobStore(db)
        job_store.start(BackgroundScheduler(), "default")
        due_years = {job.id: job.next_run_time.year for job in job_store.get_all_jobs()}
    assert due_years == {"once": 2020, "daily": 2020}
    assert done.stdout == "next wakeup: None\n"
    assert done.stderr.count("the main thread has ended") == 1
