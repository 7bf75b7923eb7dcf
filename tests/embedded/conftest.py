"""Checks that no test leaves a node process running. That is the separate process of a shared store."""

import pytest

from tests.support.apps import is_running
from tests.support.polling import wait_until


@pytest.fixture(autouse=True)
def no_node_process_is_left(tmp_path):
    """After each test, wait for the nodes of all data directories below `tmp_path` to stop."""
    yield
    directories = [run.parent for run in tmp_path.rglob(".run")]  # A shared store has its sockets in `.run`.
    wait_until(lambda: not any(map(is_running, directories)), "all node processes have stopped")
