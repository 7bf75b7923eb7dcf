"""Shortens the time of a stop, for tests whose last upload fails. conftest.py offers the fixture."""

import os

import pytest

from neumann.node.replica.archive import archiving

SHUTDOWN_S = 8.0
"""This is still enough for a stop that succeeds, even on a busy machine."""

# Other Python processes must not pay for the import, or behave differently because of it.
_SITECUSTOMIZE = f"""
import sys
if "neumann.embedded.node_process" in sys.orig_argv[-1]:
    from neumann.node.replica.archive import archiving
    archiving.SHUTDOWN_S = {SHUTDOWN_S}
"""


@pytest.fixture
def short_stops(tmp_path_factory, monkeypatch):
    """Give SHUTDOWN_S to the nodes of this process, and to the node processes that the test starts."""
    monkeypatch.setattr(archiving, "SHUTDOWN_S", SHUTDOWN_S)

    site = tmp_path_factory.mktemp("short-stops")
    (site / "sitecustomize.py").write_text(_SITECUSTOMIZE)
    monkeypatch.setenv("PYTHONPATH", str(site), prepend=os.pathsep)
