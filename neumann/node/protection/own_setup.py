"""This member's `BackupSetup`, which it reports in the leader's poll."""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections.abc import Iterable
from functools import partial

from neumann.backup.archive import copy_command
from neumann.backup.retention import limits
from neumann.config import Config
from neumann.errors import NeumannError
from neumann.format import backup_setup
from neumann.format.backup_setup import DESTINATION, ENCRYPTION, KEYS, METHOD, REPOSITORY, BackupSetup
from neumann.node.node import Node
from neumann.node.protection.directory_watch import DirectoryWatch
from neumann.node.protection.hedging import Calls

_KEYS_EVERY_S = 5.0
_KEYS_PATIENCE_S = 3600.0
_USER = re.compile(r"^(\w+://)?[^/]*@")


class OwnSetup:
    """Files are read in the background, so a poll never waits for one. The rest comes directly from the
    configuration, so even the first report after a start has the retention limits."""

    def __init__(self, node: Node, calls: Calls) -> None:
        self.directory = DirectoryWatch(node)
        self._node = node
        self._calls = calls
        self._configured: tuple[Config, BackupSetup] | None = None
        self._key_digests: dict[str, str] = {}
        """By path, because a reload may have named another file since the last read."""

    def report(self) -> BackupSetup:
        """The setup as it is known now."""
        config = self._node.config
        if self._configured is None or self._configured[0] is not config:
            self._configured = config, configured_setup(config)
        _, (settings, retention, _) = self._configured
        if keys := self._key_digests.get(config.backup.encryption_key_file):
            settings = {**settings, KEYS: keys}
        return BackupSetup(settings, retention, self.directory.obstacles)

    async def watch_keys(self) -> None:
        """Read the key file regularly until cancelled, because a change of its keys needs no reload."""
        while True:
            replica, backup = self._node.replica, self._node.config.backup
            path = backup.encryption_key_file
            if backup.protect and path and replica is not None and not replica.raft.is_alone:
                digest = await self._calls.run(partial(digest_of_keys, path), _KEYS_PATIENCE_S)
                self._key_digests = {path: digest}
            else:
                self._key_digests = {}
            await asyncio.sleep(_KEYS_EVERY_S)


def configured_setup(config: Config) -> BackupSetup:
    """The part of the report that the configuration determines."""
    return BackupSetup(_settings(config), {key: getattr(config.backup, key) for key in limits.KEYS})


def _settings(config: Config) -> dict[str, str]:
    """All local paths count as equal, because one share can have different mount points."""
    if command := config.wal.archive_command:
        settings = {METHOD: "archive_command"}
        remote = copy_command.remote_directories(command)
        if remote or copy_command.local_files(command):  # what a script does is unknown
            settings[DESTINATION] = _digest_of_locations(remote)
            settings[ENCRYPTION] = _encryption(copy_command.is_encrypting(command))
        return settings
    if location := config.backup.protect:
        return {
            METHOD: backup_setup.PROTECT,
            REPOSITORY: _digest_of_locations([] if location.startswith("/") else [location.rstrip("/")]),
            ENCRYPTION: _encryption(bool(config.backup.encryption_key_file)),
        }
    return {METHOD: "neither protect nor archive_command"}


def _encryption(has_key_file: bool) -> str:
    return "an encryption_key_file" if has_key_file else "no encryption_key_file"


def _digest_of_locations(locations: Iterable[str]) -> str:
    """Each node may log in as its own user, and a password could be guessed from its digest."""
    return _digest(_USER.sub(r"\1", location) for location in locations)


def digest_of_keys(path: str) -> str:
    """Equal for files with the same keys in any order. Keys are random, so it reveals nothing. Blocks."""
    try:
        from neumann.backends.keys import read_key_file  # cryptography is optional

        return _digest(key.hex() for key in read_key_file(path))
    except NeumannError:
        return backup_setup.UNREADABLE


def _digest(words: Iterable[str]) -> str:
    return hashlib.sha256(ascii(["backup setup", *sorted(set(words))]).encode()).hexdigest()[:16]
