"""Opens a repository for one call of the library or one command."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from neumann.backends.router import Backends
from neumann.backup.repository import RepositoryFiles
from neumann.env.disk import RealDisk
from neumann.env.interfaces import Env
from neumann.errors import StorageFailed
from neumann.runtime import file_env

_TOKEN_BYTES = 8


@contextlib.contextmanager
def opened(location: str, key_file: str = "") -> Iterator[tuple[Env, RepositoryFiles]]:
    """The repository, and an Env that reaches it. An error of the operating system becomes StorageFailed."""
    backends = Backends(RealDisk())
    env = file_env(backends)
    try:
        yield env, RepositoryFiles(backends, location, env.entropy.token(_TOKEN_BYTES), key_file)
    except OSError as error:
        raise StorageFailed(f"{error.filename or location}: {error.strerror or error}") from error
    finally:
        backends.close()
