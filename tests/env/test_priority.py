"""Jobs that a caller waits for have the normal CPU priority, and background jobs run at nice 10.

`lower()` lowers the priority of its own process, so its tests run a script in a new interpreter.
"""

import os
import subprocess
import sys

import pytest

from neumann.env.helper_jobs import RealJobs
from neumann.errors import NeumannError

NORMAL = os.nice(0)
LOW = max(NORMAL, 10)


def output_of(script, **options):
    """Run the script with `os`, `threading` and `lower` imported, and return its output."""
    script = f"import os, threading\nfrom neumann.env.priority import lower\n{script}"
    return subprocess.check_output([sys.executable, "-c", script], text=True, timeout=100, **options).strip()


@pytest.mark.integration
@pytest.mark.parametrize(
    ("job", "nice"),
    [
        ("flush", NORMAL),
        ("restore_latest", NORMAL),
        ("summarize_changes", NORMAL),
        ("list_backups", NORMAL),
        ("merge", LOW),
        ("take_backup", LOW),
    ],
)
async def test_the_kind_of_a_job_decides_its_priority(job, nice):
    jobs = RealJobs()
    try:
        # The job fails for its missing parameters, but starts its helper process.
        with pytest.raises(NeumannError):
            await jobs.run(job, {})

        helper_pid = jobs._helpers[job]._process.pid
        assert os.getpriority(os.PRIO_PROCESS, helper_pid) == nice
        assert os.sched_getscheduler(helper_pid) == os.sched_getscheduler(0)
    finally:
        await jobs.close()


def test_a_running_thread_is_lowered_too():
    script = """
lowered = threading.Event()
threading.Thread(target=lambda: lowered.wait() and print(os.nice(0))).start()
lower()
lowered.set()
"""
    assert output_of(script) == str(LOW)


def test_a_lower_priority_stays():
    assert output_of("os.nice(40); lower(); print(os.nice(0))") == "19"  # the highest nice value


@pytest.mark.skipif(not os.path.exists("/proc/self/autogroup"), reason="this kernel has no autogroups")
def test_only_the_leader_of_a_session_lowers_its_autogroup():
    """The forked child prints the autogroup's nice value first, and then its parent, the session leader."""
    script = """
if os.fork():
    os.wait()
lower()
print(open("/proc/self/autogroup").read().split()[-1])
"""
    assert output_of(script, start_new_session=True).split() == ["0", "10"]


def test_a_refusal_is_not_an_error():
    script = """
def refuse(*_):
    raise PermissionError
os.setpriority = refuse
lower()
print(os.nice(0))
"""
    assert output_of(script) == str(NORMAL)
