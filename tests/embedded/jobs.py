"""Short programs that open a store, and exit without closing it."""

import json
import sys

from tests.support.cluster import run

PREAMBLE = """
import asyncio, atexit, json, logging, os, shutil, sys, threading, time, neumann.sync
logging.basicConfig(format="%(levelname)s %(name)s %(message)s")
data, settings = sys.argv[1], json.loads(sys.argv[2])
wait = asyncio.new_event_loop().run_until_complete
"""
CLEANUP = "atexit.register(shutil.rmtree, data, ignore_errors=True)"
OPEN = "db = neumann.sync.open(data, **settings)"
WRITE = "db.put('t', 'first', 1); time.sleep(0.2); db.put('t', 'k', 1)"
"""The first write starts the upload interval, which then holds back the second."""


def settings_for(kind, root):
    (root / "repo/wal").mkdir(parents=True, exist_ok=True)
    if kind == "protect":
        settings = {"protect": str(root / "repo"), "restore_if_missing": True, "upload_interval": 60}
    else:
        settings = {"archive_command": f"cp %p {root}/repo/wal/%f", "shared": kind == "shared command"}
    return settings | {"timeout_s": 60}


def run_job(root, kind, *lines):
    """Returns the errors that the job has logged."""
    program = "\n".join([PREAMBLE, *lines])
    ended = run([sys.executable, "-c", program, root / "data", json.dumps(settings_for(kind, root))])
    assert ended.code == 0 and "Traceback" not in ended.err, ended.err
    return [line for line in ended.err.splitlines() if line.startswith("ERROR")]


def reports_missing_writes(errors):
    return any(line.startswith("ERROR neumann.embedded.exit_errors ") for line in errors)


def break_repository(root):
    return f"os.rename('{root}/repo', '{root}/away'); open('{root}/repo', 'w').close()"
