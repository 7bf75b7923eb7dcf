"""The fixtures of the command line's tests."""

from tests.support.cli import admin, archive, data, online, server, stopped

__all__ = ["admin", "archive", "data", "online", "server", "stopped"]
