"""docs/examples/web under uvicorn and gunicorn, with load and failures."""

from __future__ import annotations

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


class Load:
    """Adds unique items to a few carts. It never repeats a request, so a duplicate is the store's fault."""

    def __init__(self, instances):
        self.acknowledged = {instance: [] for instance in instances}
        self._numbers = itertools.count()
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._add, args=(one,)) for one in instances * 2]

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

    def progresses(self, *instances):
        for instance in instances or self.acknowledged:
            done = self.acknowledged[instance]
            goal = len(done) + 10
            wait_until(lambda: len(done) >= goal, "writes are acknowledged", 120)  # noqa: B023 - called at once

    def check(self, carts):
        stored = Counter(item for items in carts.values() for item in items)
        assert set(stored.values()) == {1}
        assert set(itertools.chain(*self.acknowledged.values())) <= set(stored)


@pytest.mark.release
def test_three_fastapi_instances_with_tls_and_s3(tmp_path, monkeypatch):
    (tmp_path / "blockable.py").write_text(BLOCKABLE)
    peers = cluster_settings(*"abc")["a"]["peers"]
    must(
        [
            BIN / "neumann-admin",
            "cert-create",
            "--dir",
            tmp_path / "certs",
            *(f"{n}=127.0.0.1" for n in peers),
        ]
    )
    backups = f"s3://{remotes.BUCKET}/carts"
    environ = {"PEERS": ",".join(map("=".join, peers.items())), "CERTS": "certs", "BACKUPS": backups}
    command = "uvicorn blockable:app --workers 2 --port {port} --no-access-log"
    with contextlib.ExitStack() as stack:
        for name, value in stack.enter_context(remotes.store()).environ.items():
            monkeypatch.setenv(name, value)
        instances = {
            n: stack.enter_context(Instance(tmp_path / n, command, environ | {"NODE_ID": n})) for n in peers
        }

        def start_all():
            for instance in instances.values():
                instance.start()
            for instance in instances.values():
                instance.wait_safe()

        def status():
            return wait_until(
                lambda: (found := a.request("GET", "/status")) and found.get("leader") and found, "one leads"
            )

        a = instances["a"]
        start_all()
        with Load(list(instances.values())) as load:
            load.progresses()
            before = status()
            leader = instances[before["leader"]]
            blocking = [threading.Thread(target=leader.request, args=("POST", "/block")) for _ in range(4)]
            for thread in blocking:
                thread.start()
            load.progresses(*(one for one in instances.values() if one is not leader))
            for thread in blocking:
                thread.join()
            assert status()["term"] == before["term"]

            for pid in (*leader.workers(), instances["b"].workers()[0]):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            load.progresses()

            os.kill(node_pid(instances[status()["leader"]].data), signal.SIGKILL)
            load.progresses()

            leader = instances[status()["leader"]]
            leader.kill()
            os.kill(node_pid(leader.data), signal.SIGKILL)
            load.progresses(*(one for one in instances.values() if one is not leader))
            leader.start()
            load.progresses()
        a.wait_safe()
        carts = a.request("GET", "/carts")
        load.check(carts)

        for instance in instances.values():
            instance.stop()
        for instance in instances.values():
            instance.wait()
            wait_until(lambda: not is_running(instance.data), "the node process has stopped")  # noqa: B023
            shutil.rmtree(instance.data)
        neumann.Repository(backups).restore(a.data, until="latest", node_id="a")
        start_all()
        assert [instance.request("GET", "/carts") for instance in instances.values()] == [carts] * 3


@pytest.mark.parametrize("preload", ["--preload", pytest.param("", marks=pytest.mark.release)])
def test_flask_under_gunicorn_without_a_volume(tmp_path, preload):
    command = f"gunicorn {preload} --workers 3 --max-requests 30 --bind 127.0.0.1:{{port}} flask_service:app"
    environ = {"BACKUPS": str(tmp_path / "backups"), "HOME": str(tmp_path)}
    with Instance(tmp_path / "data", command, environ) as app:
        app.start()
        with Load([app]) as load:
            load.progresses()
            for pid in app.workers():
                with contextlib.suppress(ProcessLookupError):  # --max-requests has ended it
                    os.kill(pid, signal.SIGKILL)
            load.progresses()
            os.kill(wait_until(lambda: node_pid(app.data), "a node runs"), signal.SIGKILL)
            load.progresses()
            app.kill()
            wait_until(lambda: not is_running(app.data), "the node process has stopped")
            shutil.rmtree(app.data)
            app.start()
            load.progresses()
        carts = wait_until(lambda: app.request("GET", "/carts"), "it responds")
        load.check(carts)

        app.stop()
        app.wait()
        wait_until(lambda: not is_running(app.data), "the node process has stopped", timeout_s=5)
        shutil.rmtree(app.data)
        app.start()
        assert wait_until(lambda: app.request("GET", "/carts"), "it responds") == carts
