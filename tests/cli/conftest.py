"""The fixtures of the command line's tests."""

import pytest

from tests.cli.named_log import Log
from tests.cli.sole_node import alone, local_admin
from tests.support.cli import admin, archive, data, online, server, stopped

__all__ = ["admin", "alone", "archive", "data", "local_admin", "online", "server", "stopped"]


@pytest.fixture
def log(tmp_path):
    return Log(tmp_path)


@pytest.fixture
def history(admin, log):
    def run(*words):
        log.cluster.seal()
        ended = admin("history", "--repo", log.location, *words)
        assert ended.code == 0, ended.err
        return ended

    return run
