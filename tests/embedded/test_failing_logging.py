"""A store keeps working although the application's logging raises in its threads.

The programs run in processes of their own, because the fixture `strict_logging` disables the guard here.
"""

import pytest

from tests.embedded.driving import run_program

pytestmark = pytest.mark.integration

# A filter adds a request id, which only the main thread has. `failures` gets the level of each other record.
WITH_FAILING_FILTER = """
import logging, os, queue, shutil, signal, threading
import neumann.sync

request = threading.local()
request.id = "r1"
failures = queue.SimpleQueue()

def add_id(record):
    if not hasattr(request, "id"):
        failures.put(record.levelno)
    record.request_id = request.id
    return True

def wait_for_failure(level):
    while failures.get(timeout=60) < level:
        pass

handler = logging.StreamHandler()
handler.addFilter(add_id)
logging.basicConfig(handlers=[handler], level=logging.INFO)
"""


def test_a_shared_store_restarts_its_node_process(tmp_path):
    """Bug: the first record ended the supervisor thread, and with it the store."""
    code = """
with neumann.sync.open("data", protect="backups", timeout_s=60) as db:
    db.put("t", "before", 1)
    with open("data/lock") as lock:
        os.kill(int(lock.read()), signal.SIGKILL)
    wait_for_failure(logging.WARNING)
    db.put("t", "after", 2)
print(neumann.Repository("backups").restore("copy", until="latest").rows)
"""
    done = run_program(WITH_FAILING_FILTER + code, cwd=tmp_path)

    assert done.stdout == "2\n"
    assert "AttributeError" in done.stderr


def test_an_in_process_node_starts_and_halts(tmp_path):
    """Bug: the opening hung at its first record, and a failing node logged before it halted."""
    code = """
db = neumann.sync.open("data")
db.put("t", "k", 1)
wait_for_failure(logging.INFO)

os.rename("data", "moved")
wait_for_failure(logging.ERROR)
for call in (lambda: db.put("t", "k", 2), db.close):
    try:
        call()
    except neumann.NeumannError as error:
        print("refused")

with neumann.sync.open("moved") as db:
    print(db.get("t", "k").value)
"""
    assert run_program(WITH_FAILING_FILTER + code, cwd=tmp_path).stdout.split() == ["refused", "refused", "1"]
