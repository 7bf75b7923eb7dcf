"""SIGTERM and SIGHUP unwind a command like Ctrl-C, because its temporary files may hold decrypted rows.

The process then dies of that signal, which is what shells and service managers expect. A signal that is
ignored, as under nohup, stays ignored.
"""

from __future__ import annotations

import signal
import sys
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress

_SIGNALS = (signal.SIGTERM, signal.SIGHUP)
_fatal: set[int] = set()


def exit_with_error_on_sigterm() -> None:
    """After SIGTERM, this command exits as it does after Ctrl-C. Scripts may depend on that exit code."""
    _fatal.discard(signal.SIGTERM)


@contextmanager
def unwinding() -> Iterator[None]:
    """Handle the signals while the block runs a command."""
    received = 0

    def interrupt(number: int, _: object) -> None:
        nonlocal received
        # A session that ends sends several signals, and the later ones must not interrupt the cleanup.
        if not received:
            received = number
            raise KeyboardInterrupt

    def die() -> None:
        if received in _fatal:
            with suppress(OSError):  # the terminal may be gone
                sys.stderr.flush()
            signal.signal(received, signal.SIG_DFL)
            signal.raise_signal(received)

    _fatal.update(_SIGNALS)
    # At exit, the newest finalizer runs first. So this one follows those of the command.
    last_finalizer = weakref.finalize(sys, die)
    handled = [number for number in _SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]
    previous = {number: signal.signal(number, interrupt) for number in handled}
    try:
        yield
    finally:
        if not received:
            last_finalizer.detach()
            for number, handler in previous.items():
                signal.signal(number, handler)
