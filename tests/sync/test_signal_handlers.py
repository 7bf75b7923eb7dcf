"""A signal handler calls a sync store, while the call that it has interrupted is in the same store."""

import pytest

from tests.embedded.driving import run_program

pytestmark = pytest.mark.integration

# `first_call_interrupted` runs a handler once the store's own thread has begun to open it, and holds that
# thread at the given step. It prints the error of the interrupted call.
INTERRUPT_OPENING = """
import asyncio, signal, sys, threading
import neumann.sync

def first_call_interrupted(db, handler, *, after_opening=False):
    transport = db.transport.inner
    real_open = transport.open
    is_handling = threading.Event()

    async def signal_main_thread():
        while not is_handling.is_set():
            signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)
            await asyncio.sleep(0.1)

    async def signalling_open():
        if after_opening:
            await real_open()
            await signal_main_thread()
        else:
            await asyncio.gather(real_open(), signal_main_thread())

    def handle_once(*_):
        if not is_handling.is_set():
            is_handling.set()
            handler()

    transport.open = signalling_open
    signal.signal(signal.SIGTERM, handle_once)
    try:
        db.get("t", "k")
    except neumann.NeumannError as error:
        print(error.code)
"""


@pytest.mark.parametrize("closer", ["db.close", "threading.Thread(target=db.close).start"])
def test_close_ends_the_first_call_to_a_cluster_that_is_down(free_ports, closer):
    """Bug: `close` waited for a lock that the first call held, in a signal handler forever."""
    code = f"""
db = neumann.sync.connect("127.0.0.1:{free_ports(1)[0]}", timeout_s=600)
first_call_interrupted(db, {closer})
"""
    assert run_program(INTERRUPT_OPENING + code).stdout == "unavailable\n"


def test_close_during_the_first_call_releases_the_directory(tmp_path):
    code = """
def close_and_reopen():
    db.close()
    with neumann.sync.open("data") as other:
        print(other.update("t", "k", lambda _: "reopened"))

db = neumann.sync.open("data")
first_call_interrupted(db, close_and_reopen, after_opening=True)
print(sum(thread.name == "neumann.sync" for thread in threading.enumerate()))
"""
    printed = run_program(INTERRUPT_OPENING + code, cwd=tmp_path).stdout
    assert printed.split() == ["reopened", "unavailable", "0"]


def test_another_call_during_the_first_call_is_refused(tmp_path):
    """Bug: it waited forever for the call that it had interrupted."""
    code = """
def put():
    try:
        db.put("t", "k", 1)
    except neumann.NeumannError as error:
        print(error.code)

db = neumann.sync.open("data")
first_call_interrupted(db, put, after_opening=True)
print(db.get("t", "k"))
"""
    assert run_program(INTERRUPT_OPENING + code, cwd=tmp_path).stdout.split() == ["unavailable", "None"]


def test_an_update_can_interrupt_another_one_at_every_line(tmp_path):
    """Bug: it deadlocked while the interrupted update looked up the mutex of its row."""
    code = """
import signal, sys
import neumann.sync
from neumann.env import turns

def increment(key):
    db.update("t", key, lambda count: (count or 0) + 1)

def signal_at_each_line(frame, event, argument):
    if frame.f_code.co_filename == turns.__file__:
        signals.append(event)
        signal.raise_signal(signal.SIGALRM)
        return signal_at_each_line

signals = []
signal.signal(signal.SIGALRM, lambda *_: increment("beats"))
with neumann.sync.open("data") as db:
    sys.settrace(signal_at_each_line)
    increment("items")
    sys.settrace(None)
    print(db.get("t", "items").value, db.get("t", "beats").value == len(signals))
"""
    assert run_program(code, cwd=tmp_path).stdout.split() == ["1", "True"]


def test_a_call_opens_the_store_after_an_interrupted_opening_was_abandoned(tmp_path):
    """Bug: it waited forever for that opening, whose cleanup had outlasted its thread, as on a slow disk."""
    code = """
import asyncio, contextlib, signal, threading
import neumann.sync

async def open_without_end():
    abandoned.append(asyncio.current_task())  # Its collection would end it.
    while True:
        with contextlib.suppress(asyncio.CancelledError):
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
            await asyncio.sleep(0.1)

def interrupt_once(*_):
    signal.signal(signal.SIGINT, lambda *_: None)
    raise KeyboardInterrupt

abandoned = []
signal.signal(signal.SIGINT, interrupt_once)
signal.alarm(40)  # This ends a program that hangs.
db = neumann.sync.open("data")
db.transport.inner.open = open_without_end
with contextlib.suppress(KeyboardInterrupt):
    db.get("t", "k")

del db.transport.inner.open
print(db.update("t", "k", lambda _: "opened"))
"""
    assert run_program(code, cwd=tmp_path).stdout == "opened\n"
