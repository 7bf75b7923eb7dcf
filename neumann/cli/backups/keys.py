"""Commands for the key of an encrypted repository."""

from __future__ import annotations

import click

from neumann.backends.keys import create_key_file
from neumann.cli import settings
from neumann.cli.call import Call, subcommand
from neumann.cli.directories import open_repository, repo_option
from neumann.errors import WrongKey

_CREATED = """\
wrote a new key to {path}
Without this file the backups are lost: keep a copy away from the nodes and the repository.
Copy it to every node, and set [backup] encryption_key_file there."""


@subcommand("key-create")
@click.argument("file")
def key_create(call: Call, file: str) -> None:
    """Write a new encryption key for repositories to FILE, readable only by you.

    A repository is encrypted if its first writer has a key. It cannot be restored without that key.
    """
    path = settings.absolute(file)
    create_key_file(path)
    call.show({"path": path}, lambda: _CREATED.format(path=path))


@subcommand("key-change")
@click.argument("new_file")
@repo_option
def key_change(call: Call, new_file: str, repo: str | None) -> None:
    """Make the repository open with the key in NEW_FILE instead of the current one. No data is rewritten.

    A key file may hold several keys, one per line. Add the new key to the file of every node first, and
    remove the old one afterwards.
    """
    with open_repository(call, repo) as repository:
        if not call.key_file:
            raise WrongKey(f"{repository.location} is not encrypted", remedy="convert it with backup-copy")
        repository.files.change_key(repository.location, call.key_file, settings.absolute(new_file))
    location = repository.location
    call.show({"repository": location}, lambda: f"{location} now opens with {new_file}")
