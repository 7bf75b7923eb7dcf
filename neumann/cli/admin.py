"""`neumann-admin`: the entry point. commands.py, which lists the commands, needs the extra `cli`."""

from __future__ import annotations

import gc
import signal
from collections.abc import Iterator
from contextlib import contextmanager

from neumann.cli import extras

_YOUNG_OBJECTS_MAX = 100_000
"""Imports make that many objects, and no garbage. By default Python would search them a hundred times."""
_TERMINATING = (signal.SIGTERM, signal.SIGHUP)


def main() -> None:
    """The program."""
    gc.set_threshold(_YOUNG_OBJECTS_MAX)
    with extras.needed("neumann-admin", "cli"):
        from neumann.cli import commands
    try:
        with _unwinding_on_termination():
            commands.run()
    finally:
        gc.freeze()  # before it ends, Python would search all modules for cycles


@contextmanager
def _unwinding_on_termination() -> Iterator[None]:
    """Treat SIGTERM and SIGHUP like Ctrl-C, so that a command removes its temporary files, which may hold
    decrypted rows. A signal that is ignored, as under nohup, stays ignored."""
    is_unwinding = False

    def interrupt(*_: object) -> None:
        nonlocal is_unwinding
        # A session that ends sends several signals, and the later ones must not interrupt the cleanup.
        if not is_unwinding:
            is_unwinding = True
            raise KeyboardInterrupt

    handled = [number for number in _TERMINATING if signal.getsignal(number) is not signal.SIG_IGN]
    previous = {number: signal.signal(number, interrupt) for number in handled}
    try:
        yield
    finally:
        if not is_unwinding:  # otherwise finalizers may still have files to remove
            for number, handler in previous.items():
                signal.signal(number, handler)
