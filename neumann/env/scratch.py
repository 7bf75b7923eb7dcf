"""Temporary space for data that may be as large as the store."""

from __future__ import annotations

import os
import tempfile
from contextlib import AbstractContextManager


def scratch_directory() -> AbstractContextManager[str]:
    """A private directory that is removed when the `with` block ends."""
    return tempfile.TemporaryDirectory(prefix="neumann-", dir=_root())


def _root() -> str:
    """Not /tmp, which is often held in memory."""
    return os.environ.get("TMPDIR") or "/var/tmp"
