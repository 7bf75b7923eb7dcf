"""Work in the background gives way to others, but only after it has started."""

import os
import subprocess
import sys

from neumann.env.jobs import _Helper
from neumann.env.programs import Programs


async def test_a_child_starts_with_the_usual_policy():
    """Bug: it became idle before its exec, and the event loop waits for that. So on a busy machine a backup
    cost the leader its term, and a backup of one row took half a minute."""
    words = ("--version",)
    for start in (_Helper(is_idle=True)._start_once, lambda: Programs()._start(words, is_idle=True)):
        child = await start()
        policy = os.sched_getscheduler(child.pid)
        child.kill()
        await child.communicate()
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
