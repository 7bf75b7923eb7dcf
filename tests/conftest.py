"""Fixtures for all packages of tests: directories on a real disk, ports on loopback, a host and a bucket."""

from __future__ import annotations

import gc
import os
import random
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from tests.support import ports, remotes
from tests.support.quick import is_quick

# A slow machine is no failure: bench/ measures times, and no test asserts them.
settings.register_profile("random", deadline=None, suppress_health_check=[HealthCheck.too_slow])
# With new examples in each run, an unrelated change could fail. `--hypothesis-profile random` draws them.
settings.register_profile("fixed", settings.get_profile("random"), derandomize=True, database=None)
settings.load_profile("fixed")

# A shell starts background jobs with SIGINT ignored. Tests send it, and their programs would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

# A test that names s3:// without its own server must reach neither a real account nor a metadata service.
for name in [name for name in os.environ if name.startswith("AWS_")]:
    del os.environ[name]
os.environ.update(
    AWS_ACCESS_KEY_ID="test",
    AWS_SECRET_ACCESS_KEY="test",
    AWS_ENDPOINT_URL="http://127.0.0.1:1",
    AWS_EC2_METADATA_DISABLED="true",
)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add `--rewrite`; see tests/raft/test_scenarios.py."""
    parser.addoption("--rewrite", action="store_true", help="write down what the scenarios do now")


@pytest.hookimpl(tryfirst=True)  # before -m selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the tests of tests/quick.txt."""
    for item in items:
        if is_quick(item.nodeid):
            item.add_marker("quick")


@pytest.hookimpl(tryfirst=True)  # before the fixtures
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Give a test that uses the module `random` the same numbers in each run."""
    random.seed(item.nodeid)


def pytest_collection_finish() -> None:
    """Keep the modules and items of thousands of tests out of every later garbage collection."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000, 10, 10)


@pytest.fixture(scope="session")
def free_ports() -> Callable[[int], list[int]]:
    """`free_ports(n)`: n loopback TCP ports that nothing listens on, different at each call."""
    return ports.free_ports


@pytest.fixture
def data_dirs(tmp_path: Path) -> Callable[[int], list[Path]]:
    """`data_dirs(n)`: paths `n1`, `n2`, ... for the data directories of a test; none exists yet."""
    return lambda count: [tmp_path / f"n{number}" for number in range(1, count + 1)]


@pytest.fixture(scope="session")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[remotes.SshHost]:
    """`backup:`, which is this machine through an sshd."""
    with remotes.ssh_host(tmp_path_factory.mktemp("sshd")) as found:
        yield found


@pytest.fixture(scope="session")
def bucket() -> Iterator[remotes.Store]:
    """s3://backups."""
    with remotes.store() as found:
        yield found
