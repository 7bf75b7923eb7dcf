"""A rolling deployment under load loses no acknowledged write, with each kind of repository.

The platform starts a new instance on an empty directory while the old one serves, and sends orders to every
instance that accepts them. Some time later it stops the old one.
"""

import contextlib
import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import neumann
import neumann.sync
from neumann.errors import NeumannError
from tests.backends import scripted_s3
from tests.support import remotes
from tests.support.cluster import Cluster, CommandFailed
from tests.support.environment import environment
from tests.support.polling import wait_until
from tests.support.repositories import created
from tests.support.tiers import in_release

pytestmark = pytest.mark.integration

OVERLAP_S = 14.0
"""Longer than the 10 s of silence after which a start replaces the running instance."""
ORDERS_PER_PHASE = 20


class Orders:
    """A client that writes orders through one instance until its `with` block ends.

    `put(key)` writes one order. `acknowledged` has the keys for which it has returned.
    """

    def __init__(self, name, put):
        self.acknowledged = []
        self._name = name
        self._put = put
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._write)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._stop.set()
        self._thread.join()

    def _write(self):
        for number in itertools.count():
            key = f"{self._name}-{number}"
            with contextlib.suppress(NeumannError, CommandFailed, OSError):
                self._put(key)
                self.acknowledged.append(key)
            if self._stop.wait(0.02):
                return

    def wait_for_more(self):
        goal = len(self.acknowledged) + ORDERS_PER_PHASE
        wait_until(lambda: len(self.acknowledged) >= goal, f"the {self._name} instance takes orders")


def refuse_conditions(_, request):
    is_conditional = "If-None-Match" in request.headers or "If-Match" in request.headers
    return request.command == "PUT" and is_conditional and scripted_s3.error(501, "NotImplemented")


@pytest.fixture
def repository(request, tmp_path):
    """Provide the location of a new repository of the kind that the test's parameter names."""
    kind = request.param
    with contextlib.ExitStack() as stack:
        if kind == "directory":
            location = str(tmp_path / "repo")
        elif kind == "ssh":
            stack.enter_context(environment(request.getfixturevalue("host").environ))
            location = f"{remotes.ALIAS}:{tmp_path}/repo"
        else:
            proxy = stack.enter_context(scripted_s3.serving(request.getfixturevalue("bucket")))
            if kind == "s3 without conditional puts":
                proxy.reset(refuse_conditions)
            location = f"s3://{remotes.BUCKET}/{tmp_path.name}"
        yield created(location)


def restored_orders(repository, directory):
    """Return the keys of the orders that a restore of `latest` has."""
    neumann.Repository(repository).restore(directory, until="latest", as_new_cluster=True)
    with neumann.sync.open(directory) as db:
        return {row.key for row in db.scan("orders")}


@pytest.mark.costly("data loss")
@pytest.mark.parametrize(
    "repository",
    ["directory", *in_release("procedures", ["ssh", "s3", "s3 without conditional puts"])],
    indirect=True,
)
def test_an_application_loses_no_order(repository, tmp_path):
    """Bug: the new instance restored at once, and lacked the orders that the old one took afterwards."""

    def start(name):
        return neumann.sync.open(tmp_path / name, protect=repository, restore_if_missing=True, wait_s=120)

    # The new instance starts, and the old one is closed while it still gets orders.
    with ThreadPoolExecutor(1) as platform:
        old = start("old")
        with Orders("old", lambda key: old.put("orders", key, 1)) as old_orders, old:
            old_orders.wait_for_more()
            starting = platform.submit(start, "new")
            time.sleep(OVERLAP_S)
            old_orders.wait_for_more()

    with starting.result() as new:
        with Orders("new", lambda key: new.put("orders", key, 1)) as new_orders:
            new_orders.wait_for_more()
        served = {row.key for row in new.scan("orders")}

    acknowledged = {*old_orders.acknowledged, *new_orders.acknowledged}
    assert acknowledged - served == set()
    assert restored_orders(repository, tmp_path / "restored") == served


@pytest.mark.release("procedures")
def test_a_single_server_loses_no_order(tmp_path):
    """Bug: the new server restored at once, and lacked the orders that the old one took afterwards."""
    repository = created(str(tmp_path / "repo"))
    sections = {"backup": {"protect": repository, "restore_if_missing": True}}

    def orders_through(name, cluster):
        return Orders(name, lambda key: cluster["n1"].must_request("PUT", f"/kv/orders/{key}", 1))

    with (
        Cluster(tmp_path / "old", ["n1"], sections) as old,
        Cluster(tmp_path / "new", ["n1"], sections) as new,
    ):
        old.start("--bootstrap")
        with orders_through("old", old) as old_orders, orders_through("new", new) as new_orders:
            old_orders.wait_for_more()

            # The new server responds to its liveness probe, while the old one goes on taking orders.
            new["n1"].start()
            new["n1"].wait_live()
            time.sleep(OVERLAP_S)
            old_orders.wait_for_more()

            assert old["n1"].stop() == 0
            new_orders.wait_for_more()

        with neumann.sync.connect(new.contact, **new.access) as db:
            served = {row.key for row in db.scan("orders")}

    acknowledged = {*old_orders.acknowledged, *new_orders.acknowledged}
    assert acknowledged - served == set()
    assert restored_orders(repository, tmp_path / "restored") == served
