"""Builds and runs "jobs": short programs that open a store, and exit without closing it.

test_cleanup_at_exit.py and test_stop_of_a_service.py pass `run_job` the lines of a program, such as CLEANUP,
OPEN and WRITE. The data directory is `root/data`, and the repository is `root/repo`.
"""

import json
import sys

from tests.support.cluster import run
from tests.support.repositories import created

# Every job begins with this. `wait` runs a coroutine on an event loop that is otherwise idle.
PREAMBLE = """
import asyncio, atexit, json, logging, os, shutil, sys, threading, time, neumann.sync
logging.basicConfig(format="%(levelname)s %(name)s %(message)s")
data, settings = sys.argv[1], json.loads(sys.argv[2])
wait = asyncio.new_event_loop().run_until_complete
"""
CLEANUP = "atexit.register(shutil.rmtree, data, ignore_errors=True)"  # deletes the data directory at exit
OPEN = "db = neumann.sync.open(data, **settings)"
WRITE = "db.put('t', 'first', 1); time.sleep(0.2); db.put('t', 'k', 1)"
"""The first write starts the upload interval, which then holds back the second."""


def settings_for(kind, root):
    """Create the repository, and return the settings of `open` for this kind of store.

    "protect" is a shared store with `protect`. "command" is an in-process store with an `archive_command`,
    and "shared command" is a shared one.
    """
    if not (root / "repo").exists():
        (created(root / "repo") / "wal").mkdir()
    if kind == "protect":
        settings = {"protect": str(root / "repo"), "restore_if_missing": True, "upload_interval": 60}
    else:
        settings = {"archive_command": f"cp %p {root}/repo/wal/%f", "shared": kind == "shared command"}
    return settings | {"timeout_s": 60}


def run_job(root, kind, *lines):
    """Run these lines as a program, and return the errors that it has logged.

    It must fail if its writes may be missing, and succeed otherwise.
    """
    program = "\n".join([PREAMBLE, *lines])
    ended = run([sys.executable, "-c", program, root / "data", json.dumps(settings_for(kind, root))])

    errors = [line for line in ended.err.splitlines() if line.startswith("ERROR")]

    assert ended.code == int(reports_missing_writes(errors)), ended.err
    assert "Traceback" not in ended.err, ended.err
    return errors


def reports_missing_writes(errors):
    """Return whether the job has logged at exit that the repository may lack some writes."""
    return any(line.startswith("ERROR neumann.embedded.exit_errors ") for line in errors)


def break_repository(root):
    """Return a line for a job, which moves the repository to `root/away` and puts a file in its place."""
    return f"os.rename('{root}/repo', '{root}/away'); open('{root}/repo', 'w').close()"
