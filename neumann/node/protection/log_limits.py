"""How much log makes a backup due. A restore has to replay all log after the newest backup. No I/O."""

from __future__ import annotations

from typing import NamedTuple

from neumann.config import BackupConfig

ENTRIES_MAX = 1_000_000
"""The time of a replay depends more on its entries than on its bytes."""
_DEFAULT_LIMIT_BYTES = BackupConfig().backup_log_bytes


class Replay(NamedTuple):
    """The log that a restore would replay, compared with the size of the store.

    In the methods, `limit_bytes` is `backup_log_bytes`, where 0 turns all rules off.

    Attributes:
        entries: The number of entries after the newest backup.
        log_bytes: Their size without compression.
        table_bytes: The size of the store's table files.
    """

    entries: int
    log_bytes: int
    table_bytes: int

    def is_too_long(self, limit_bytes: int) -> bool:
        """Return whether the log exceeds the limit on its bytes or on its entries.

        The entries count only once the log is larger than a quarter of the table files. Before that, a backup
        would cost far more than the replay that it saves.
        """
        entries_max = ENTRIES_MAX * max(1, limit_bytes / _DEFAULT_LIMIT_BYTES)
        has_many_entries = self.entries >= entries_max and self.log_bytes > self.table_bytes / 4
        return limit_bytes > 0 and (self.log_bytes > limit_bytes or has_many_entries)

    def outweighs_store(self, limit_bytes: int) -> bool:
        """Return whether the store is so cheap to back up that it need not risk a longer replay."""
        return limit_bytes > 0 and self.log_bytes > max(limit_bytes / 8, self.table_bytes)
