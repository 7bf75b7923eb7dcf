"""Creates a repository in the setup of a test or a benchmark, as its user would before the first start."""

from __future__ import annotations

from pathlib import Path
from typing import TypeVar

import neumann

_Location = TypeVar("_Location", str, Path)


def created(location: _Location) -> _Location:
    """Create a repository, and return its location. Call this for the first start, and not for every one."""
    neumann.Repository(location).create()
    return location
