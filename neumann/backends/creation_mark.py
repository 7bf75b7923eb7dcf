"""Writes and reads the file with which `repo-create` marks a repository. It is outside the encryption.

The mark tells a new repository from a wrong location, or from a mount point without its volume. It is
*unused* until an archive starts there, and only an unused mark lets a store that has had another repository
begin again. A *used* one lets no store start empty. So a mark that survives a wipe does not hide the loss.
"""

from __future__ import annotations

from neumann.backends.base import Backend
from neumann.errors import ColdObject
from neumann.format.names import CREATED, ENCRYPTED, WAL
from neumann.format.system_files import has_content

_UNUSED = b"This is a new repository of neumann's backups.\n"
_USED = b"This repository has had neumann's backups.\n"
"""A mark of release 0.17.0 has another text, and is known to be neither unused nor used."""


def create(storage: Backend) -> None:
    """Mark a location. The mark is unused if the location has no log, even if it had a mark before."""
    if not any(has_content(storage.list(folder)) for folder in (WAL, f"{ENCRYPTED}/{WAL}")):
        storage.write(CREATED, _UNUSED)
    elif not storage.exists(CREATED):
        storage.write(CREATED, _USED)


def is_unused(repository: Backend) -> bool:
    """Return whether the repository was created, and no archive has started there since."""
    return _has_text(repository, _UNUSED)


def is_used(repository: Backend) -> bool:
    """Return whether the mark records that an archive has started since the repository was created."""
    return _has_text(repository, _USED)


def use(repository: Backend) -> None:
    """Record in an unused mark that an archive has started."""
    if is_unused(repository):
        repository.below_encryption.write(CREATED, _USED)


def _has_text(repository: Backend, text: bytes) -> bool:
    try:
        mark = repository.below_encryption.read(CREATED)
    except ColdObject:  # It is not new, and `create` can replace it.
        return False
    return mark is not None and mark.data == text
