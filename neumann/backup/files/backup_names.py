"""Checks the name that a caller wants to give to a new backup."""

from neumann.backup.files.repository import RepositoryFiles
from neumann.errors import BadInput, RefusedByState
from neumann.format import names

_NAME_CHARS_MAX = 100


def check_name(repository: RepositoryFiles, name: str) -> None:
    """Raise BadInput for an invalid name, and RefusedByState if a backup in the repository has it."""
    if not name:
        return
    if name == "latest" or names.parse_snapshot(name) or len(name) > _NAME_CHARS_MAX:
        raise BadInput(
            f"invalid backup name {name!r:.120}",
            remedy=f"use at most {_NAME_CHARS_MAX} characters, and neither `latest` nor the form of an id",
        )
    for backup in repository.backups():
        if backup.name == name:
            raise RefusedByState(f"backup {backup.id} is already named {name}", remedy="choose another name")
