"""Runs `neumann` and counts its function calls in a file: `python -P counting.py FILE [its arguments]`.

The file holds one number, which another process may read at any time. It counts calls of Python and of C
functions in all threads, but not what the clock of the node does at each tick. The node postpones its
sync mark, because on a busy machine that timer would fall into every put.
"""

from __future__ import annotations

import mmap
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

NUMBER_BYTES = 8
_TICK = "Replica._tick"


def read(file: Path) -> int:
    """The calls so far."""
    return int.from_bytes(file.read_bytes(), sys.byteorder)


def begin(file: Path) -> None:
    """Count this thread and all that it starts."""
    file.write_bytes(bytes(NUMBER_BYTES))
    with file.open("r+b") as opened:
        total = memoryview(mmap.mmap(opened.fileno(), NUMBER_BYTES)).cast("Q")

    def profile() -> Callable[[FrameType, str, Any], None]:
        tick: FrameType | None = None

        def note(frame: FrameType, event: str, _: Any) -> None:
            nonlocal tick
            if tick is not None:
                if frame is tick and event == "return":
                    tick = None
            elif event == "call" and frame.f_code.co_qualname == _TICK:
                tick = frame
            elif event in ("call", "c_call"):
                total[0] += 1

        return note

    threading.setprofile(lambda *_: sys.setprofile(profile()))
    sys.setprofile(profile())


if __name__ == "__main__":
    begin(Path(sys.argv.pop(1)))
    from neumann.cli.server import main
    from neumann.node.replica import sync_mark

    sync_mark.MARK_INTERVAL_S = 3600.0
    main()
