"""Real programs in the life cycles that applications have. Each keeps its writes and leaves no process.

A program is PRELUDE, which opens `db` and writes once, and then the code of one Cycle. It prints the key of
each acknowledged write. `SETTINGS` is empty for an in-process store, which no other process can use.
"""

import json
import os
import signal
import subprocess
import sys
from typing import NamedTuple

import pytest

import neumann.sync

pytestmark = pytest.mark.integration

# The first process adopts all descendants of the program, and ends after the last one. So a process that
# is left behind makes the test time out. The exit code is the program's, or 128 plus its fatal signal.
PRELUDE = """
import ctypes, os, sys

assert ctypes.CDLL(None).prctl(36, 1, 0, 0, 0) == 0  # PR_SET_CHILD_SUBREAPER
if program := os.fork():
    codes = {}
    try:
        while True:
            pid, status = os.wait()
            codes[pid] = os.waitstatus_to_exitcode(status)
    except ChildProcessError:
        sys.exit(codes[program] if codes[program] >= 0 else 128 - codes[program])

import contextlib, glob, itertools, json, resource, signal, subprocess, threading, time
import neumann, neumann.sync

DATA, SETTINGS, numbers = sys.argv[1], json.loads(sys.argv[2]), itertools.count()
OTHER = '''
import json, sys, neumann.sync
try:
    db = neumann.sync.open(sys.argv[1], **json.loads(sys.argv[2])).__enter__()
except neumann.NeumannError:
    sys.exit(3)
db.put("t", "other", 1)
print("other", flush=True)
'''

def store():
    return neumann.sync.open(DATA, **SETTINGS)

def write(db):
    db.put("t", key := f"{os.getpid()}-{next(numbers)}", 1)
    os.write(1, f"{key}\\n".encode())

def other_program(**settings):
    '''Whether it could write. Otherwise it was refused.'''
    code = subprocess.call([sys.executable, "-c", OTHER, DATA, json.dumps(SETTINGS | settings)])
    assert code in (0, 3)
    return code == 0

def node_pid():
    with open(f"{DATA}/lock") as file:
        return int(file.read())

db = store()
write(db)
"""


class Cycle(NamedTuple):
    """What a program does after its first write.

    `kind` is the store that the gate runs it on. The other kinds, and RARE_CYCLES, run in the release tier.
    """

    kind: str
    program: str
    exit_code: int = 0
    directory: str = "data"


CYCLES = {
    "exit without close": Cycle("in-process", ""),
    "uncaught exception": Cycle("in-process", "1 / 0", exit_code=1),
    "SIGTERM raised again": Cycle(
        "protected", "write(db); signal.raise_signal(signal.SIGTERM)", exit_code=128 + signal.SIGTERM
    ),
    "SIGKILL": Cycle("in-process", "signal.raise_signal(signal.SIGKILL)", exit_code=128 + signal.SIGKILL),
    "SIGTERM to the node too": Cycle(
        "protected",
        "write(db); os.kill(node_pid(), signal.SIGTERM); signal.raise_signal(signal.SIGTERM)",
        exit_code=128 + signal.SIGTERM,
    ),
    "Ctrl-C in a write": Cycle(
        "in-process",
        """
with contextlib.suppress(KeyboardInterrupt):
    threading.Timer(0.05, os.kill, (os.getpid(), signal.SIGINT)).start()
    while True:
        write(db)
write(db)
""",
    ),
    "a cell runs again": Cycle("in-process", "again = store(); write(again); db.close(); write(again)"),
    "an open in each request": Cycle(
        "shared",
        """
resource.setrlimit(resource.RLIMIT_NOFILE, (128, 128))
handles = [store() for _ in range(150)]
for handle in handles:
    handle.get("t", "key")
write(handles[-1])
""",
    ),
    "a thread outlives main": Cycle(
        "in-process",
        """
def work():
    threading.main_thread().join()
    write(db)
    neumann.Repository(repository := SETTINGS.get("protect", "copy")).create()
    db.backup(repository)
    write(db)

threading.excepthook = lambda failure: (sys.__excepthook__(*failure[:3]), os._exit(1))
threading.Thread(target=work).start()
""",
    ),
    "a forked worker": Cycle(
        "in-process",
        """
if not (child := os.fork()):
    with contextlib.suppress(*(() if SETTINGS else (neumann.NeumannError,))):
        write(db)
    sys.exit()
assert os.waitpid(child, 0)[1] == 0
write(db)
""",
    ),
    "a reload": Cycle(
        "in-process", 'assert other_program(value_bytes_max="2 MiB") == bool(SETTINGS); write(db)'
    ),
    "a refused open": Cycle(
        "in-process",
        'pid = node_pid(); assert not other_program(node_id="another"); write(db); assert node_pid() == pid',
    ),
    "deleted sockets": Cycle(
        "shared",
        """
for path in glob.glob(f"{DATA}/.run/*"):
    if not os.path.isfile(path):
        os.unlink(path)
assert other_program() == bool(SETTINGS)
write(db)
""",
    ),
    "a long path": Cycle("shared", "write(db)", directory="long" * 40),
}
KINDS = {"in-process": {}, "shared": {"shared": True}, "protected": {"protect": "backups"}}
RARE_CYCLES = {"a reload", "a refused open", "deleted sockets", "a long path", "a cell runs again"}


def is_in_gate(name, kind):
    """Return whether the gate runs this case. It has the common cycles, each with its own kind of store."""
    return name not in RARE_CYCLES and kind == CYCLES[name].kind


def keys(directory):
    with neumann.sync.open(directory) as db:
        return {row.key for row in db.scan("t")}


@pytest.mark.costly("data loss")
@pytest.mark.parametrize(
    ("cycle", "kind"),
    [
        pytest.param(
            cycle, kind, id=f"{name}, {kind}", marks=() if is_in_gate(name, kind) else pytest.mark.release
        )
        for name, cycle in CYCLES.items()
        for kind in KINDS
    ],
)
def test_every_acknowledged_write_is_kept_and_no_process_is_left(cycle, kind, tmp_path):
    data = tmp_path / cycle.directory
    command = [sys.executable, "-c", PRELUDE + cycle.program, data, json.dumps(KINDS[kind])]

    with subprocess.Popen(
        command, cwd=tmp_path, stdout=subprocess.PIPE, text=True, process_group=0
    ) as reaper:
        try:
            acknowledged = set(reaper.communicate(timeout=150)[0].split())
        except subprocess.TimeoutExpired:
            os.killpg(reaper.pid, signal.SIGKILL)
            raise

    assert reaper.returncode == cycle.exit_code
    assert acknowledged
    if kind == "protected":
        restored = tmp_path / "restored"
        neumann.Repository(tmp_path / "backups").restore(restored, until="latest", node_id="embedded")
        assert acknowledged <= keys(restored)
    assert acknowledged <= keys(data)
