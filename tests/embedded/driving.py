"""Drives an embedded store from outside: scripts, commands, signals and a shifted clock."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager

from neumann.client.row_cache import MISS
from tests.support.apps import node_pid
from tests.support.cluster import BIN
from tests.support.cluster import run as run_command


def run(code, *arguments, python=sys.executable, **options):
    done = subprocess.run(
        [python, "-c", code, *map(str, arguments)], capture_output=True, text=True, timeout=120, **options
    )
    assert done.returncode == 0, done.stderr
    return done


def admin(*words):
    return run_command([BIN / "neumann-admin", *words])


def keys(db):
    return [row.key for row in db.scan("t")]


@contextmanager
def suspended(data):
    os.kill(pid := node_pid(data), signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def delete_under_node(data, subdirectory=""):
    """A running node creates its sockets and its lock file again, which could make `rmtree` fail."""
    with suspended(data):
        shutil.rmtree(data / subdirectory)


DAY_S = 86_400
SHIFTED_CLOCK = """
import os, time
def shifted(real=time.time_ns): return real() + int(os.environ["AHEAD_S"]) * 10**9
time.time_ns = shifted
"""


def is_cached(db, key):
    db.get("t", key)
    return db.transport.peek("t", key, False) is not MISS
