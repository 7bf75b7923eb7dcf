"""The fixtures that these tests share with those of backups."""

from tests.backup.conftest import location

__all__ = ["location"]
