"""Fixtures that run each contract test on six variants of the store.

The node is in this process (in-process), in a process that `open` starts (shared), or in a server (remote).
Each of these is used through the sync and the async API. `Driver` makes an async store look like a sync one,
so one test serves both. Each variant is opened once for all tests.
"""

from contextlib import ExitStack, closing
from typing import NamedTuple

import pytest

import neumann
import neumann.sync
from tests.contract.driver import Driver
from tests.support.cluster import ONE_LEADER, Cluster
from tests.support.tiers import in_integration


class Variant(NamedTuple):
    kind: str
    api: str


# The default tier has each kind of store, and each API twice.
VARIANTS = [
    Variant("in-process", "sync"),
    Variant("in-process", "async"),
    Variant("shared", "sync"),
    *in_integration([Variant("shared", "async"), Variant("remote", "sync")]),
    Variant("remote", "async"),
]


@pytest.fixture(scope="package", params=VARIANTS, ids="-".join)
def variant(request):
    return request.param


@pytest.fixture(scope="package")
def driver():
    """The event loop in which the async variants run."""
    with closing(Driver()) as driver:
        yield driver


@pytest.fixture(scope="package")
def location(variant, tmp_path_factory):
    """The directory of the store, or its cluster."""
    root = tmp_path_factory.mktemp("contract")
    if variant.kind != "remote":
        yield root
        return

    with Cluster(root, ids=["n1"], sections=ONE_LEADER) as cluster:
        cluster.start("--bootstrap")
        yield cluster


def opened(variant, location, driver):
    """Open a handle of this variant, and return a context manager that closes it."""
    module = neumann.sync if variant.api == "sync" else neumann
    if variant.kind == "remote":
        store = module.connect(location.contact, timeout_s=60, **location.access)
    else:
        store = module.open(location, shared=variant.kind == "shared", timeout_s=60)

    if variant.api == "sync":
        return closing(store.__enter__())
    return closing(driver.call(store.__aenter__))


@pytest.fixture(scope="package")
def db(variant, location, driver):
    """An open store, which the test must not close."""
    with opened(variant, location, driver) as store:
        yield store


@pytest.fixture
def open_handle(db, variant, location, driver, tmp_path):
    """A function that opens a handle, which the test may close. Meanwhile `db` keeps the node running."""
    if variant == ("in-process", "async"):
        location = tmp_path  # This variant allows only one handle at a time.
    with ExitStack() as handles:
        yield lambda: handles.enter_context(opened(variant, location, driver))


@pytest.fixture
def name(request):
    """A name for a table, queue or lock that no other test uses."""
    return request.node.name


@pytest.fixture(autouse=True)
def covered_methods_are_called(request, driver):
    """Fail a test that never calls a method named by its `@covers`. Only async calls are recorded."""
    marker = request.node.get_closest_marker("covers")
    is_recorded = marker and request.getfixturevalue("variant").api == "async"
    driver.called.clear()

    yield

    if is_recorded:
        assert driver.called >= set(marker.args)
