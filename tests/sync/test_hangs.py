"""A sync store does not hang on a lock that a fork has copied, or that a log handler holds."""

import pytest

from tests.embedded.driving import run_program
from tests.support.ports import free_ports

pytestmark = pytest.mark.integration

# One thread makes the first call of `db`, and the opening waits for `may_open`. The child does not wait.
FORK_DURING_OPENING = """
import asyncio, os, signal, threading
import neumann.sync

owner = neumann.sync.open("data", shared=True, listen="127.0.0.1:PORT")
owner.put("t", "k", 0)
db = neumann.sync.connect("127.0.0.1:PORT")

is_opening, may_open = threading.Event(), threading.Event()
real_open = db.transport.inner.open

async def slow_open():
    is_opening.set()
    while not may_open.is_set():
        await asyncio.sleep(0.01)
    await real_open()

db.transport.inner.open = slow_open
first_call = threading.Thread(target=db.get, args=("t", "k"))
first_call.start()
is_opening.wait()

child = os.fork()
may_open.set()
if not child:
    signal.alarm(30)
    CALL
    db.close()
    os._exit(0)

first_call.join()
print(os.waitpid(child, 0)[1], db.get("t", "k").value)
"""


@pytest.mark.parametrize(
    ("call", "value"),
    [pytest.param('db.increment("t", "k")', 1, id="write"), pytest.param("pass", 0, id="only close")],
)
def test_a_child_that_is_forked_during_the_first_call_uses_the_store(tmp_path, call, value):
    """Bug: the child inherited the held mutex of the opening, and waited for it forever."""
    [port] = free_ports(1)
    code = FORK_DURING_OPENING.replace("PORT", str(port)).replace("CALL", call)

    assert run_program(code, cwd=tmp_path).stdout == f"0 {value}\n"


@pytest.mark.parametrize("thread", ["event loop", "I/O thread"])
def test_a_log_handler_writes_to_the_store_that_logs(tmp_path, thread):
    """Bug: the handler held its lock and waited for the store, whose thread waited for that lock."""
    code = """
import logging, signal, sys, time
import neumann.sync
from neumann.env.loggers import get_logger

signal.alarm(30)
db = neumann.sync.open("data")
db.put("t", "k", 1)

async def log_in_the_store():
    log = lambda: get_logger("neumann.replica").warning("of the store")
    if sys.argv[1] == "event loop":
        log()
    else:
        await db.transport.inner.node.replica.io_threads.io.run(log)

class ToStore(logging.Handler):
    def emit(self, record):
        if record.msg == "of the program":
            db.transport.wait(log_in_the_store())
        db.put("log", record.msg, record.levelname)

logging.root.addHandler(ToStore())
logging.warning("of the program")
while db.get("log", "of the store") is None:
    time.sleep(0.01)
print(db.get("log", "of the program").value)
"""
    assert run_program(code, thread, cwd=tmp_path).stdout == "WARNING\n"


def test_a_slow_log_handler_gets_all_records_in_order_and_stalls_the_store_once(tmp_path):
    """Bug: each record stalled the store, and those that still waited for the handler were lost at exit."""
    code = """
import atexit, logging, signal, threading, time
import neumann.sync
from neumann.env.loggers import get_logger

signal.alarm(30)
db = neumann.sync.open("data")
is_exiting = threading.Event()
atexit.register(is_exiting.set)

def slow_filter(record):
    is_exiting.wait()
    time.sleep(0.3 if record.msg == 0 else 0)
    print(record.msg, flush=True)

async def log_in_the_store():
    for number in range(200):
        get_logger("neumann.slow").warning(number)

logging.getLogger("neumann.slow").addFilter(slow_filter)
db.transport.wait(log_in_the_store())
"""
    assert run_program(code, cwd=tmp_path).stdout.split() == [str(number) for number in range(200)]
