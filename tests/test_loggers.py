"""The loggers that the manual names keep their names, even if their modules move.

Importing the modules creates the loggers.
"""

import logging

import pytest

import neumann.embedded.node_process
import neumann.sync  # noqa: F401

pytestmark = pytest.mark.integration


def test_the_loggers_that_the_manual_names_exist():
    names = set(logging.root.manager.loggerDict)

    assert {"neumann.client.queue", "neumann.embedded", "neumann.node.host", "neumann.replica"} <= names
    # The modules of this package log below `neumann.replica`.
    assert not [name for name in names if name.startswith("neumann.node.replica")]
