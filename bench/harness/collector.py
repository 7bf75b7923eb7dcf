"""Python's garbage collector as a node's process sets it, for benchmarks that run the product in process."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager

from neumann.env.daemon import GC_THRESHOLDS


@contextmanager
def as_in_a_server() -> Iterator[None]:
    """Use the settings of the `neumann` program; at the end, restore the old ones."""
    before = gc.get_threshold()
    gc.collect()
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)
    try:
        yield
    finally:
        gc.set_threshold(*before)
        gc.unfreeze()
