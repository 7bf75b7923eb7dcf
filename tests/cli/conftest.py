"""The fixtures of the command line's tests."""

from tests.support.cli import admin, archive, ask, data, server, stopped

__all__ = ["admin", "archive", "ask", "data", "server", "stopped"]
