"""The fixtures of the command line's tests."""

from tests.cli.sole_node import alone, local_admin
from tests.support.cli import admin, archive, data, online, server, stopped

__all__ = ["admin", "alone", "archive", "data", "local_admin", "online", "server", "stopped"]
