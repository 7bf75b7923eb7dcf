"""`neumann-admin`: the entry point. commands.py, which lists the commands, needs the extra `cli`."""

from __future__ import annotations

import gc

from neumann.cli import extras, termination
from neumann.env import allocator

_YOUNG_OBJECTS_MAX = 100_000
"""Imports make that many objects, and no garbage. By default Python would search them a hundred times."""


def main() -> None:
    """The program."""
    gc.set_threshold(_YOUNG_OBJECTS_MAX)
    allocator.share_one_heap()
    with extras.needed("neumann-admin", "cli"):
        from neumann.cli import commands
    try:
        with termination.unwinding():
            commands.run()
    finally:
        gc.freeze()  # before it ends, Python would search all modules for cycles
