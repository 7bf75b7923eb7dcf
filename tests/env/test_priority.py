"""Work in the background gives way to others, but only after it has started."""

import os
import subprocess
import sys

from neumann.env.helper_jobs import _Helper


async def test_a_child_starts_with_the_usual_policy():
    """Bug: it became idle before its exec, and the event loop waits for that. So on a busy machine a backup
    cost the leader its term, and a backup of one row took half a minute."""
    helper = _Helper(is_idle=True)
    helper._start()
    policy = os.sched_getscheduler(helper._process.pid)
    await helper.stop()
    assert policy == os.sched_getscheduler(0)


def test_long_work_becomes_idle_in_every_thread():
    script = """
import os, threading
from neumann.env.priority import be_idle
def work():
    while os.sched_getscheduler(0) != os.SCHED_IDLE:
        pass
    os._exit(7)
threading.Thread(target=work).start()
be_idle()
"""
    assert subprocess.run([sys.executable, "-c", script], timeout=100).returncode == 7
