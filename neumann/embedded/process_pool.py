"""Finds the processes that `multiprocessing` has started for this one: its *pool*.

They have the store open if they import the program's main module, but cannot be relied on for the last
upload: a pool's workers are killed, and the fork server outlives the program. So an application names them
when it closes the store or exits, and they do not keep it from being the last (control.py).
"""

import sys
from typing import Any


def process_ids() -> list[int]:
    """Return the ids of this process's `multiprocessing` children, and of its fork server."""
    # A program that has not imported these modules has no such process, and should not pay for the import.
    process: Any = sys.modules.get("multiprocessing.process")
    ids = [child.pid for child in process.active_children()] if process else []

    # This id has no public name. tests/embedded/test_process_pool.py fails if the private one goes.
    fork_server = getattr(sys.modules.get("multiprocessing.forkserver"), "_forkserver", None)
    if fork_server_id := getattr(fork_server, "_forkserver_pid", None):
        ids.append(fork_server_id)
    return ids
