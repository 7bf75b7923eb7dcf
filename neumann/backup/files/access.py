"""Opens a repository, for the library, the commands and protection alike."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from neumann.backends.router import Backends
from neumann.backup.files.repository import RepositoryFiles
from neumann.env.disk import RealDisk
from neumann.env.interfaces import Env
from neumann.errors import StorageFailed
from neumann.runtime import file_env

_TOKEN_BYTES = 8


def backends_of(env: Env) -> Backends:
    """`Env` is below backends/, so it knows them only as readable files."""
    assert isinstance(env.backends, Backends)
    return env.backends


def open_repository(env: Env, location: str, key_file: str) -> RepositoryFiles:
    """The repository at `location`. Its connections belong to the backends of `env`."""
    return RepositoryFiles(backends_of(env), location, env.entropy.token(_TOKEN_BYTES), key_file)


@contextlib.contextmanager
def opened(location: str, key_file: str = "", profile: str = "") -> Iterator[tuple[Env, RepositoryFiles]]:
    """The repository with an Env of its own, for one call of the library. OSError becomes StorageFailed."""
    env = file_env(Backends(RealDisk(), profile=profile))
    with opened_in(env, location, key_file) as repository:
        yield env, repository


@contextlib.contextmanager
def opened_in(env: Env, location: str, key_file: str) -> Iterator[RepositoryFiles]:
    """Like `opened`, with an Env that nothing else uses meanwhile: its connections end with the block."""
    backends_of(env).outlast_outages()
    try:
        yield open_repository(env, location, key_file)
    except OSError as error:
        raise StorageFailed(f"{error.filename or location}: {error.strerror or error}") from error
    finally:
        backends_of(env).close()
