"""Processes run transactions through their row caches, and the history must be strictly serializable.

The processes share one store, whose node runs in a separate process. Each runs the `Load` of
transaction_load.py, which records a `Call` for each transaction.

An `App` is an application in another process. `app("...")` evaluates an expression there, on its store `db`.
"""

import math
import os
import signal
from contextlib import ExitStack

import pytest

import neumann.sync
from tests.campaigns.history.serial import Call, NotSerializable, check
from tests.embedded.driving import suspended
from tests.embedded.transaction_load import COMMITS, KEYS, ROWS
from tests.support.apps import App, node_pid
from tests.support.polling import wait_until

pytestmark = pytest.mark.integration

_IMPORT = "from tests.embedded.transaction_load import Load\n"
_INITIAL_WRITE = Call("first", begun_ns=0, ended_ns=0, reads={}, writes=dict.fromkeys(KEYS, "first"))

# Code that breaks the cache of a reading process. The check must notice each of these bugs.
_PLANTED = {
    "cached reads are not validated": """
from neumann.client.transactions.attempt import TransactionAttempt
TransactionAttempt._are_current = lambda self, rows: True
""",
    "the rows of a dead node stay valid": """
from neumann.env.shared_page import PageConnection
PageConnection.is_connected = lambda self: True
""",
}


def wait_for_transactions(apps, kind, count):
    """Wait until each process has finished this many more transactions of "readers" or "writers" kind."""
    goals = {app: app("load.counts")[kind] + count for app in apps}
    wait_until(
        lambda: all(app("load.counts")[kind] >= goal for app, goal in goals.items()), f"more {kind} ran"
    )


def set_write_share(apps, share):
    for app in apps:
        app(f"setattr(load, 'write_share', {share})")


def kill_node(directory):
    os.kill(wait_until(lambda: node_pid(directory), "the lock has a process id"), signal.SIGKILL)


def run_and_check(directory, planted=""):
    """Two processes read and write. Two only read, so nothing but the cache tells them of a change."""
    with ExitStack() as stack:
        db = stack.enter_context(neumann.sync.open(directory, shared=True, timeout_s=60))
        db.batch(neumann.Put(ROWS, key, value) for key, value in _INITIAL_WRITE.writes.items())

        def start(name, code=""):
            app = stack.enter_context(App(directory, before=_IMPORT + code, shared=True, timeout_s=60))
            app.opened()(f"globals().update(load=Load({name!r}, db, sys.argv[1]))")
            return app

        writers = [start("sync-writer"), start("async-writer")]
        readers = [start("sync-reader", planted), start("async-reader", planted)]
        apps = writers + readers

        wait_for_transactions(apps, "readers", 50)
        with suspended(directory):  # This shows that the transactions do use the cache.
            wait_for_transactions(apps, "readers", 10)

        for _ in range(2):  # The first kill meets full caches, and the second one meets commits.
            kill_node(directory)
            set_write_share(writers, 0.3)
            wait_for_transactions(writers, "writers", 40)
            wait_for_transactions(readers, "readers", 20)

        calls = {}
        for app in apps:
            for fields in app("load.stop()"):
                call = Call(*fields)
                calls[call.name] = call
        commits = sorted(db.scan(COMMITS), key=lambda row: row.revision)

    # The table COMMITS has the writers in log order. All other finished transactions must be read-only.
    committed = [calls.pop(row.key) for row in commits]
    read_only = [call for call in calls.values() if call.ended_ns != math.inf]
    assert not any(call.writes for call in read_only), "an acknowledged commit is missing"
    check([_INITIAL_WRITE, *committed], read_only)


@pytest.mark.release
def test_transactions_are_strictly_serializable_while_the_node_is_killed(tmp_path):
    run_and_check(tmp_path)


@pytest.mark.release("planted")
@pytest.mark.parametrize("bug", _PLANTED)
def test_a_planted_bug_is_found(tmp_path, bug):
    with pytest.raises(NotSerializable):
        run_and_check(tmp_path, _PLANTED[bug])
