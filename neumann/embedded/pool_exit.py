"""Lets an exiting program wait for the last upload of a store that its pool has left open (pool_notes.py).

The program has neither the store's settings nor a use for its node, so it starts no node process. It attaches
to a running one as a script, and closes the store in place of the killed workers.
"""

from contextlib import suppress

from neumann.client.lifetime import report_at_exit
from neumann.embedded import pool_notes, process_pool
from neumann.embedded.attachment import CLOSE_S
from neumann.embedded.control_messages import (
    ATTACH,
    DETACH,
    DETACHED,
    FAILED,
    MAY_EXIT,
    SCRIPT_RANK,
    Attach,
    Ending,
)
from neumann.env import local
from neumann.errors import NeumannError, Unavailable
from neumann.format import rpc


def wait_for_last_upload(data_dir: str) -> None:
    """Wait as the last `close` does, remove the pool note, and fail the program if writes may be missing."""
    try:
        if pool_notes.is_deleted_after_close(data_dir):
            return

        # An application that still has the store open will wait for the upload itself.
        is_settled = _attach_and_detach(data_dir) or local.will_restart(data_dir)
        if not is_settled and pool_notes.exists(data_dir):
            raise Unavailable(
                "the workers of a process pool left it open, and its last upload was not confirmed",
                remedy=f"keep {data_dir}, and open and close the store again when the repository works; "
                "to wait for the upload when the pool ends, open the store in the parent too",
            )
    except NeumannError as error:
        report_at_exit(data_dir, error, archives=True)
    finally:
        pool_notes.remove(data_dir)


def _attach_and_detach(data_dir: str) -> bool:
    """Return True if the node process keeps running for others, and otherwise wait for its end.

    Raises the error of its last upload. A process that was already stopping sends none.
    """
    # Without a node process, or without its reply, only the pool note tells how the upload has ended.
    with suppress(OSError), local.connect(data_dir, local.CONTROL) as control:
        control.settimeout(CLOSE_S)
        control.sendall(rpc.pack([ATTACH, *Attach("", SCRIPT_RANK, may_replace=False, environment="")]))
        control.sendall(rpc.pack([DETACH, *Ending(process_pool.process_ids())]))

        unpacker = rpc.new_unpacker()
        while data := control.recv(65536):
            unpacker.feed(data)
            for kind, *fields in unpacker:
                if kind in (FAILED, MAY_EXIT) and fields:
                    raise rpc.error_from_wire(fields[0])
                if kind == DETACHED:
                    return True
    return False
