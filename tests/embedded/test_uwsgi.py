"""A protected store under real uWSGI, whose master opens it and then forks without Python's hooks.

A worker hangs if a thread of the master holds the GIL at its fork, as docs/reference/edge-cases/embedding.md
says. Those threads handle the node's start and its death, so the tests let no fork coincide with either.
"""

import os
import signal
import urllib.request
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest

import neumann
import neumann.sync
from tests.support.apps import node_pid
from tests.support.cluster import BIN
from tests.support.polling import wait_until
from tests.support.process import Process, process_tree

pytestmark = pytest.mark.integration

UWSGI = BIN / "uwsgi"
REQUESTS_PER_WORKER = 2
REQUESTS_PER_ROUND = 3 * REQUESTS_PER_WORKER
"""More than two workers serve, so one of them has been replaced."""
APPLICATION = """
import logging
import os
import time
import neumann.sync

logging.basicConfig(level=logging.INFO)
db = neumann.sync.open("data", protect="backups", timeout_s=60)
with db.lock("migration"):
    db.put("counters", "visits", 0)

while not os.path.exists("may-fork"):
    time.sleep(0.05)

def application(environ, start_response):
    visits = db.update("counters", "visits", lambda count: count + 1)
    start_response("200 OK", [])
    return [f"{visits} {os.getpid()}".encode()]
"""


@pytest.fixture
def start_uwsgi(tmp_path, free_ports):
    """A function that starts uWSGI with these further options, and returns its process and its URL."""
    (tmp_path / "app.py").write_text(APPLICATION)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    servers = []

    def start(*options):
        command = [
            *(UWSGI, "--master", "--processes", "2", "--die-on-term", "--need-app", "--http-socket", address),
            *("--chdir", tmp_path, "--wsgi-file", "app.py"),
            *("--py-executable", UWSGI),  # as in a build that embeds Python
            *options,
        ]
        servers.append(server := Process("uwsgi", command, tmp_path / "log"))
        wait_until_settled(server, starts=1)
        (tmp_path / "may-fork").touch()
        server.wait_until(lambda: "spawned uWSGI worker 2" in server.log.read_text(), 120, "serving")
        return server, f"http://{address}"

    yield start

    for server in servers:
        if server.exit_code() is None:
            for pid in process_tree(server.pid):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            server.kill()


def wait_until_settled(server, starts):
    """Wait until the master has handled SAFE, which is the last message of each of the node's `starts`."""
    server.wait_until(lambda: server.log.read_text().count("SAFE") >= starts, 120, "SAFE")

    wait_until(lambda: are_all_threads_asleep(server.pid), "the master is idle")


def are_all_threads_asleep(pid):
    threads = Path(f"/proc/{pid}/task").iterdir()
    try:
        return all("(sleeping)" in (thread / "status").read_text() for thread in threads)
    except FileNotFoundError, ProcessLookupError:  # A thread has just ended.
        return False


def visit(url):
    """Return the count of visits, and the id of the worker that has responded."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(url, timeout=50) as response:
        visits, worker = map(int, response.read().split())
    return visits, worker


def test_recycled_workers_keep_serving_and_every_write_is_restored(tmp_path, start_uwsgi):
    """Bug: no worker exited. Once they did, their successors hung if a thread of the master had woken up."""
    server, url = start_uwsgi("--max-requests", REQUESTS_PER_WORKER, "--min-worker-lifetime", "0")
    responses = [visit(url) for _ in range(REQUESTS_PER_ROUND)]

    # The master replaces each worker that has served its last request.
    requests_by_worker = Counter(worker for _, worker in responses)
    recycled = list(requests_by_worker.values()).count(REQUESTS_PER_WORKER)
    server.wait_until(lambda: server.log.read_text().count("Respawned") == recycled, 120, "respawning")

    # The death of the node process wakes the master's threads, and the next one is started.
    os.kill(node_pid(tmp_path / "data"), signal.SIGKILL)
    wait_until_settled(server, starts=2)
    responses += [visit(url) for _ in range(REQUESTS_PER_ROUND)]

    counts, workers = zip(*responses, strict=True)
    assert counts == tuple(range(1, 2 * REQUESTS_PER_ROUND + 1))
    assert len(set(workers)) >= len(responses) / REQUESTS_PER_WORKER

    # The stop uploads the last writes.
    assert server.stop(timeout_s=50) == 0
    neumann.Repository(tmp_path / "backups").restore(tmp_path / "restored", until="latest")
    with neumann.sync.open(tmp_path / "restored") as db:
        assert db.get("counters", "visits").value == len(responses)


def test_the_warnings_of_the_node_reach_a_worker(tmp_path, start_uwsgi):
    """Bug: they went to the master, whose threads never run."""
    server, url = start_uwsgi()
    visit(url)

    (tmp_path / "backups").rename(tmp_path / "away")
    (tmp_path / "backups").touch()

    def is_outage_logged():
        visit(url)
        lines = server.log.read_text().splitlines()
        return any(str(tmp_path / "backups") in line for line in lines if not line.startswith("INFO"))

    wait_until(is_outage_logged, every_s=0.2)

    # During the outage, the node process would outlast the test.
    (tmp_path / "backups").unlink()
    (tmp_path / "away").rename(tmp_path / "backups")
    assert server.stop(timeout_s=50) == 0
