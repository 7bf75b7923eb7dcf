"""Applications that embed a store, as real processes that a test can drive, freeze and kill.

A test enters `with App(directory) as app`, waits with `app.opened()`, and then calls `app("db.count('t')")`.
Each expression goes to the process as a line on stdin, and each reply comes back as a line of JSON.
"""

import contextlib
import fcntl
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

from tests.support.pages import DOCS, blocks
from tests.support.ports import free_ports

_APP_SOURCE = """
import json, sys
import neumann.sync
from neumann.errors import NeumannError

# With PYTHONUNBUFFERED, sys.stdout loses the rest of a long write that a signal interrupts.
replies = open(1, "w", closefd=False)

def report(run):
    try:
        print(json.dumps({"result": run()}), file=replies, flush=True)
    except NeumannError as error:
        print(json.dumps({"error": error.code, "text": str(error)}), file=replies, flush=True)

def start():
    global db
    db = neumann.sync.open(sys.argv[1], **json.loads(sys.argv[2])).__enter__()

report(start)
for line in sys.stdin:
    report(lambda: eval(line))
"""


class App:
    """A program with an open store `db`, which evaluates expressions. It never closes the store itself.

    `before` is source code that runs first, `python` is the interpreter with its options, and `settings` go
    to `neumann.sync.open`. Leaving the `with` block kills the process.
    """

    def __init__(self, data, *, before="", python=(sys.executable,), **settings):
        command = [*python, "-c", before + _APP_SOURCE, str(data), json.dumps(settings, default=str)]
        self.data = Path(data)
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.communicate()

    def freeze(self):
        """Wait until all threads have stopped. They run on after SIGSTOP until one of them takes it."""
        self.process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED)

    def reply(self):
        """Wait for the next reply, which has a `result`, or else an `error` code and its `text`."""
        return json.loads(self.process.stdout.readline())

    def opened(self):
        """Wait until the store is open, and return this app."""
        assert self.reply() == {"result": None}
        return self

    def send(self, expression):
        """Send an expression without waiting for its reply."""
        self.process.stdin.write(f"{expression}\n")
        self.process.stdin.flush()

    def __call__(self, expression):
        """Evaluate an expression that must succeed, and return its value."""
        self.send(expression)
        reply = self.reply()
        assert "error" not in reply, reply
        return reply["result"]


def cluster_settings(*names):
    """Return the settings of each member of a cluster on loopback, by node id."""
    peers = {name: f"127.0.0.1:{port}" for name, port in zip(names, free_ports(len(names)), strict=True)}
    return {name: {"node_id": name, "listen": peers[name], "peers": peers} for name in names}


def run_example_cluster(python, root, repository):
    """Run the three members of the guide's embedded cluster on loopback. Return each one's first line."""
    page = DOCS / "guides/embedded-cluster.md"
    [program] = [block.text for block in blocks(page) if block.section == "Start a cluster"]
    program = program.replace("s3://backups/app", str(repository))
    for number, port in enumerate(free_ports(3), 1):
        program = program.replace(f"10.0.0.{number}:7878", f"127.0.0.1:{port}")
    assert "10.0.0" not in program

    with contextlib.ExitStack() as stack:
        processes = []
        for name in "abc":
            (root / name).mkdir()
            command = [python, "-I", "-c", program.replace('ME = "a"', f'ME = "{name}"')]
            process = subprocess.Popen(
                command, cwd=root / name, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
            processes.append(stack.enter_context(process))

        first_lines = [process.stdout.readline() for process in processes]
        # Each member runs until it reads a line.
        for process in processes:
            process.communicate("\n")
            assert process.returncode == 0
    return first_lines


def node_pid(data):
    """Return the id of the process that last locked the directory, or 0 while it is writing its id."""
    return int((Path(data) / "lock").read_text() or 0)


def is_running(data):
    """Return whether a node process exists for this directory."""
    with contextlib.suppress(FileNotFoundError), open(Path(data) / ".run/node.lock") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False
