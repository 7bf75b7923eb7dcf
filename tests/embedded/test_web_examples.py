"""The shopping-cart services in docs/examples/web lose no acknowledged write when processes are killed.

An `Instance` is one uvicorn or gunicorn server with its workers. They share a store, whose node runs in a
further process. `remotes.store()` is a local S3 server.
"""

import contextlib
import itertools
import os
import shutil
import signal
import threading
from collections import Counter

import pytest

import neumann
from tests.embedded.web_instance import Instance
from tests.support import remotes
from tests.support.apps import cluster_settings, is_running, node_pid
from tests.support.cluster import BIN, must
from tests.support.polling import wait_until
from tests.support.repositories import created

pytestmark = pytest.mark.integration

# The FastAPI example, with two routes for the test.
BLOCKABLE = """
import ctypes
from fastapi_service import app, db

@app.post("/block")
async def block():
    ctypes.PyDLL(None).sleep(2)  # holds the GIL too

@app.get("/status")
async def status():
    return dict(await db.status())
"""

# The Flask example for `--preload`, whose workers inherit the open store.
PRELOADED = """
from flask_service import app, opened
opened.result()
"""


class Load:
    """Adds unique items to a few carts. It never repeats a request, so a duplicate is the store's fault."""

    def __init__(self, instances):
        self.acknowledged = {instance: [] for instance in instances}
        self._numbers = itertools.count()
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._add, args=(instance,)) for instance in instances * 2]

    def __enter__(self):
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def _add(self, instance):
        while not self._stop.wait(0.01):
            number = next(self._numbers)
            if instance.request("POST", f"/carts/cart{number // 10}/item{number}") is not None:
                self.acknowledged[instance].append(f"item{number}")

    def wait_for_writes(self, *instances):
        """Wait until each of these instances, or each of all, has acknowledged ten more writes."""
        for instance in instances or self.acknowledged:
            done = self.acknowledged[instance]
            goal = len(done) + 10
            wait_until(lambda: len(done) >= goal, "writes are acknowledged", 120)  # noqa: B023 - called at once

    def check(self, carts):
        """Check that the carts have each acknowledged item, and none twice."""
        stored = Counter(item for items in carts.values() for item in items)
        assert set(stored.values()) == {1}
        assert set(itertools.chain(*self.acknowledged.values())) <= set(stored)


def status_with_leader(instance):
    """Return the status that the instance reports, or None unless it names a leader."""
    status = instance.request("GET", "/status")
    return status if status and status.get("leader") else None


@pytest.mark.release
def test_three_fastapi_instances_with_tls_and_s3(tmp_path, monkeypatch):
    (tmp_path / "blockable.py").write_text(BLOCKABLE)
    peers = cluster_settings(*"abc")["a"]["peers"]
    names_and_hosts = [f"{name}=127.0.0.1" for name in peers]
    must([BIN / "neumann-admin", "cert-create", "--dir", tmp_path / "certs", *names_and_hosts])
    backups = f"s3://{remotes.BUCKET}/carts"
    environ = {"PEERS": ",".join(map("=".join, peers.items())), "CERTS": "certs", "BACKUPS": backups}
    command = "uvicorn blockable:app --workers 2 --port {port} --no-access-log"

    with contextlib.ExitStack() as stack:
        for name, value in stack.enter_context(remotes.store()).environ.items():
            monkeypatch.setenv(name, value)
        created(backups)
        instances = {
            name: stack.enter_context(Instance(tmp_path / name, command, environ | {"NODE_ID": name}))
            for name in peers
        }

        def start_all():
            for instance in instances.values():
                instance.start()
            for instance in instances.values():
                instance.wait_safe()

        def status():
            return wait_until(lambda: status_with_leader(a), "there is a leader")

        a = instances["a"]
        start_all()
        with Load(list(instances.values())) as load:
            load.wait_for_writes()

            # Blocked web workers on the leader cause no election.
            before = status()
            leader = instances[before["leader"]]
            blocking = [threading.Thread(target=leader.request, args=("POST", "/block")) for _ in range(4)]
            for thread in blocking:
                thread.start()
            load.wait_for_writes(*(other for other in instances.values() if other is not leader))
            for thread in blocking:
                thread.join()
            assert status()["term"] == before["term"]

            # Kill web workers.
            for pid in (*leader.workers(), instances["b"].workers()[0]):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            load.wait_for_writes()

            # Kill the leader's node process.
            os.kill(node_pid(instances[status()["leader"]].data), signal.SIGKILL)
            load.wait_for_writes()

            # Kill the leader's whole instance, and start it again.
            leader = instances[status()["leader"]]
            leader.kill()
            os.kill(node_pid(leader.data), signal.SIGKILL)
            load.wait_for_writes(*(other for other in instances.values() if other is not leader))
            leader.start()
            load.wait_for_writes()

        a.wait_safe()
        carts = a.request("GET", "/carts")
        load.check(carts)

        # All directories are lost. A restore of one member brings back the carts on all three.
        for instance in instances.values():
            instance.stop()
        for instance in instances.values():
            instance.wait()
            wait_until(lambda: not is_running(instance.data), "the node process has stopped")  # noqa: B023
            shutil.rmtree(instance.data)
        neumann.Repository(backups).restore(a.data, until="latest", node_id="a")
        start_all()
        assert [instance.request("GET", "/carts") for instance in instances.values()] == [carts] * 3


@pytest.mark.release
@pytest.mark.parametrize("preload", ["--preload", ""], ids=["preload", "no preload"])
def test_flask_under_gunicorn_without_a_volume(tmp_path, preload):
    (tmp_path / "preloaded.py").write_text(PRELOADED)
    module = "preloaded" if preload else "flask_service"
    command = f"gunicorn {preload} --workers 3 --max-requests 30 --bind 127.0.0.1:{{port}} {module}:app"
    environ = {"BACKUPS": str(created(tmp_path / "backups")), "HOME": str(tmp_path)}
    with Instance(tmp_path / "data", command, environ) as app:
        app.start()
        with Load([app]) as load:
            load.wait_for_writes()

            # Kill the web workers, and then the node process.
            for pid in app.workers():
                with contextlib.suppress(ProcessLookupError):  # --max-requests has ended it
                    os.kill(pid, signal.SIGKILL)
            load.wait_for_writes()
            os.kill(wait_until(lambda: node_pid(app.data), "a node runs"), signal.SIGKILL)
            load.wait_for_writes()

            # Kill the whole server, and start it without its directory.
            app.kill()
            wait_until(lambda: not is_running(app.data), "the node process has stopped")
            shutil.rmtree(app.data)
            app.start()
            load.wait_for_writes()

        carts = wait_until(lambda: app.request("GET", "/carts"), "it responds")
        load.check(carts)

        # The same after an orderly stop.
        app.stop()
        app.wait()
        wait_until(lambda: not is_running(app.data), "the node process has stopped", timeout_s=5)
        shutil.rmtree(app.data)
        app.start()
        assert wait_until(lambda: app.request("GET", "/carts"), "it responds") == carts
