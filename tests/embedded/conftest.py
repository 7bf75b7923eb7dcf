"""No test may leave a node process running."""

import pytest

from tests.support.apps import is_running
from tests.support.polling import wait_until


@pytest.fixture(autouse=True)
def no_node_process_is_left(tmp_path):
    yield
    directories = [run.parent for run in tmp_path.rglob(".run")]
    wait_until(lambda: not any(map(is_running, directories)), "all node processes have stopped")
