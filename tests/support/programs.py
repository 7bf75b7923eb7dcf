"""System programs that some tests run. scripts/_packages.sh lists their packages."""

from __future__ import annotations

import os
import shutil

import pytest


def require(*tools: str) -> None:
    """Skip the test, or the user of the fixture, if one of them is not installed."""
    path = f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin"  # a user's PATH often lacks these
    if missing := [tool for tool in tools if shutil.which(tool, path=path) is None]:
        pytest.skip(f"not installed: {', '.join(missing)}")
