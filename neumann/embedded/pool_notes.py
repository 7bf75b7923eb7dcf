"""Tells a program's main process which protected stores its pool has opened, so that it can wait at its exit.

`multiprocessing` kills daemonic processes, such as the workers at the end of `with Pool(...)`. If only they
have a store open, nobody else would wait for its last upload.

So such a worker leaves a *pool note*: a symbolic link in the temporary directory, which leads to the data
directory. A link of the same name in the run directory leads back to the note. The node process follows it to
remove the note after a successful last upload. A note that remains therefore means that the repository may
lack writes, and pool_exit.py deals with it.

`import neumann` loads this module, so its functions import what they need.
"""

import os
import sys
from contextlib import suppress
from typing import Any

_PREFIX = "neumann-pool-"

_closed: set[str] = set()
"""The notes that have outlasted a successful `close` of their store in this process."""


def is_in_worker() -> bool:
    """Return whether `multiprocessing` may kill this process."""
    process: Any = sys.modules.get("multiprocessing.process")
    return process is not None and process.current_process().daemon


def is_in_main_process() -> bool:
    """Return whether this process may have started others with `multiprocessing`, and is not one of them."""
    return "multiprocessing.util" in sys.modules and sys.modules["multiprocessing"].parent_process() is None


def leave(data_dir: str) -> None:
    """Leave this program's note for a store, unless another worker has done so. Raises OSError."""
    note = _note_path(data_dir)
    with suppress(FileExistsError):
        os.symlink(note, _link_back(data_dir, note))
    with suppress(FileExistsError):
        os.symlink(data_dir, note)


def exists(data_dir: str) -> bool:
    """Return whether this program has a note for a store."""
    return os.path.lexists(_note_path(data_dir))


def record_close(data_dir: str) -> None:
    """Remember that the main process has closed a noted store without an error."""
    with suppress(OSError):
        if exists(data_dir):
            _closed.add(_note_path(data_dir))


def is_deleted_after_close(data_dir: str) -> bool:
    """Return whether the directory was deleted after that `close`, so that no node can remove the note."""
    note = _note_path(data_dir)
    # The directory itself may exist again, because a running node can recreate it.
    return note in _closed and not os.path.lexists(_link_back(data_dir, note))


def remove(data_dir: str) -> None:
    """Remove this program's note for a store, if it has one."""
    with suppress(OSError):
        note = _note_path(data_dir)
        os.unlink(note)
        os.unlink(_link_back(data_dir, note))


def remove_all(data_dir: str) -> None:
    """Remove the notes of all programs for a store. Its node process calls this."""
    from neumann.env import local

    for link in _paths_with_prefix(f"{local.run_directory(data_dir)}/{_PREFIX}"):
        with suppress(OSError):
            os.unlink(os.readlink(link))
        with suppress(OSError):
            os.unlink(link)


def noted_directories() -> list[str]:
    """Return the data directories for which this program has notes."""
    data_dirs = []
    with suppress(FileNotFoundError):  # There is no temporary directory, of which a worker would have warned.
        for note in _paths_with_prefix(_program_prefix()):
            with suppress(FileNotFoundError):  # The node process has just removed the note.
                if os.lstat(note).st_uid == os.geteuid():  # Other users can create files here too.
                    data_dirs.append(os.readlink(note))
    return data_dirs


def _program_prefix() -> str:
    """Return how the paths of this program's notes begin."""
    import multiprocessing
    import tempfile

    # This key is random, and `multiprocessing` passes it to all descendants, with every start method.
    program = _digest(multiprocessing.current_process().authkey)
    return f"{tempfile.gettempdir()}/{_PREFIX}{program}-"


def _note_path(data_dir: str) -> str:
    return _program_prefix() + _digest(os.fsencode(os.path.realpath(data_dir)))


def _link_back(data_dir: str, note: str) -> str:
    from neumann.env import local

    return f"{local.run_directory(data_dir)}/{os.path.basename(note)}"


def _digest(data: bytes) -> str:
    import hashlib

    return hashlib.sha256(data).hexdigest()[:16]


def _paths_with_prefix(prefix: str) -> list[str]:
    """Return the paths that begin with `prefix`, and none if their directory cannot be listed."""
    directory, start = os.path.split(prefix)
    with suppress(OSError):
        return [f"{directory}/{name}" for name in os.listdir(directory) if name.startswith(start)]
    return []
