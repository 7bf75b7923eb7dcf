"""Fixtures for the tests of `neumann-admin`. Those for a real server come from tests/support/cli.py."""

import pytest

from tests.cli.named_log import Log
from tests.cli.sole_node import local_admin, sole_node
from tests.support.cli import admin, archive, data, online, server, stopped

__all__ = ["admin", "archive", "data", "local_admin", "online", "server", "sole_node", "stopped"]


@pytest.fixture
def log(tmp_path):
    """An empty log in a repository, to which the test writes entries directly."""
    return Log(tmp_path)


@pytest.fixture
def history(admin, log):
    """`history(*words)` archives `log`, and runs `neumann-admin history` on it. The command must succeed."""

    def run(*words):
        log.cluster.seal()
        ended = admin("history", "--repo", log.location, *words)
        assert ended.code == 0, ended.err
        return ended

    return run
