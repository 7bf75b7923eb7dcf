"""Provides `location`, from the backup tests: an empty repository on each backend in turn."""

from tests.backup.conftest import location

__all__ = ["location"]
