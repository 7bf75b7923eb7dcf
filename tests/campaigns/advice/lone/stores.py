"""A protected store without peers, embedded or a server, as its operator sees it.

Its rows are one-letter keys, and a state is written as their string, such as "ab". All files are below one
directory, so that an incident can be saved, and tried again with the other side of a choice.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Any

import neumann
import neumann.sync
from neumann.errors import NeumannError
from neumann.remedy import repository_options
from tests.support.apps import is_running, node_pid
from tests.support.cluster import Member, must
from tests.support.polling import wait_until
from tests.support.printed_commands import last_message

NODE_ID = "n1"
TABLE = "t"
_SETTINGS = {"election_timeout_ms": 2000, "disk_free_bytes_min": "1 MiB", "retain_entries": 0}


def replace_tree(source: Path, target: Path) -> None:
    """Make `target` a copy of `source`, with its hard links."""
    shutil.rmtree(target, ignore_errors=True)
    must(["cp", "-a", source, target])


def keys_of(db: Any) -> str:
    return "".join(row.key for row in db.scan(TABLE))


class LoneStore(ABC):
    """The store below `root`. It is stopped until `start`.

    Attributes:
        db: The open store, or a client of the running server.
        options: The options with which a command opens the repository.
    """

    def __init__(self, root: Path, data: Path, *, restore_if_missing: bool, is_encrypted: bool) -> None:
        self.root = root
        self.data = data
        self.restore_if_missing = restore_if_missing
        self.db: Any = None

        root.mkdir(parents=True, exist_ok=True)
        self.key_file = str(root / "key") if is_encrypted else ""
        if self.key_file:
            neumann.Repository.key_create(self.key_file)
        self.set_repository("repo")

    def set_repository(self, name: str) -> None:
        """Change `protect` for the next start."""
        self.repo = self.root / name
        self.options = repository_options(str(self.repo), self.key_file)

    def repository(self, location: Path | None = None) -> neumann.Repository:
        return neumann.Repository(location or self.repo, encryption_key_file=self.key_file or None)

    def in_repository(self, folder: str) -> Path:
        """Return where the repository keeps a folder such as wal/."""
        return self.repo / "encrypted" / folder if self.key_file else self.repo / folder

    def open_instance(self, directory: Path, *, restore_if_missing: bool = True) -> Any:
        """Open an embedded store on this repository. On a new directory, that is a stray copy."""
        key = {"encryption_key_file": self.key_file} if self.key_file else {}
        return neumann.sync.open(
            directory,
            node_id=NODE_ID,
            protect=self.repo,
            restore_if_missing=restore_if_missing,
            **key,
            **_SETTINGS,
        )

    def run(self, keys: str, *, backs_up: bool = False) -> None:
        """Start the store, write these rows, and stop it. With `backs_up`, a backup follows each row."""
        refusal = self.start()
        assert not refusal, refusal
        wait_until(lambda: self.status()["verdict"] != "DOWN", "the store serves")

        for key in keys:
            self.db.put(TABLE, key, key * 200)
            if backs_up:
                self.back_up()
        self.db.wait_protected()
        self.stop()

    def install(self) -> None:
        """Create the repository and the store."""
        self.repository().create()

    def back_up(self) -> None:
        self.db.backup()

    @abstractmethod
    def start(self) -> str:
        """Start the store unless it runs, and return the refusal, or ""."""

    @abstractmethod
    def status(self) -> Any:
        """Return the status of the started store."""

    @abstractmethod
    def stop(self) -> None:
        """Stop the store if it runs. A failure of its last upload shows at the next start."""


class Embedded(LoneStore):
    """A store that this process opens."""

    def __init__(self, root: Path, *, restore_if_missing: bool, is_encrypted: bool = False) -> None:
        super().__init__(
            root, root / "data", restore_if_missing=restore_if_missing, is_encrypted=is_encrypted
        )

    def start(self) -> str:
        try:
            if self.db is None:
                self.db = self.open_instance(self.data, restore_if_missing=self.restore_if_missing)
        except NeumannError as error:
            return str(error)
        return ""

    def status(self) -> Any:
        return self.db.status()

    def stop(self) -> None:
        db, self.db = self.db, None
        if db is not None:
            with contextlib.suppress(NeumannError):
                db.close()
        wait_until(lambda: not is_running(self.data), "the node process has ended")


class Server(LoneStore):
    """A server with a configuration file. As under the shipped unit, it is never given --bootstrap."""

    def __init__(self, root: Path, *, restore_if_missing: bool, is_encrypted: bool = False) -> None:
        member = self._member = Member(NODE_ID, root, is_closed=False)
        super().__init__(root, member.data, restore_if_missing=restore_if_missing, is_encrypted=is_encrypted)

    def set_repository(self, name: str) -> None:
        super().set_repository(name)
        backup = {"protect": str(self.repo), "restore_if_missing": self.restore_if_missing}
        if self.key_file:
            backup["encryption_key_file"] = self.key_file
        sections = {
            "backup": backup,
            "raft": {"election_timeout_ms": _SETTINGS["election_timeout_ms"]},
            "store": {"disk_free_bytes_min": _SETTINGS["disk_free_bytes_min"]},
            "wal": {"retain_entries": _SETTINGS["retain_entries"]},
        }
        self._member.write_config({}, sections)

    def install(self) -> None:
        self._member.must_admin("init-cluster", "--bootstrap", "--allow-empty")

    def back_up(self) -> None:
        self._member.must_admin("backup")

    def start(self) -> str:
        member = self._member
        if member.is_running():
            return ""

        member.start()
        wait_until(lambda: member.status() or not member.is_running(), "the server responds, or has ended")
        if not member.is_running():
            member.process = None
            return last_message(member.log)
        self.db = neumann.sync.connect(member.address)
        return ""

    def status(self) -> Any:
        return wait_until(self._member.status, "the server responds")

    def stop(self) -> None:
        db, self.db = self.db, None
        if db is not None:
            db.close()
        if self._member.process is not None:
            self._member.stop()


def kill_instance(store: LoneStore, db: Any, directory: Path) -> None:
    """Leave the repository as if this open instance had been killed now, and delete its directory."""
    pid, at_the_kill = node_pid(directory), store.root / "at the kill"
    os.kill(pid, signal.SIGSTOP)
    try:
        replace_tree(store.repo, at_the_kill)
    finally:
        os.kill(pid, signal.SIGCONT)

    # A real kill would only make this process start the node again.
    db.close()
    replace_tree(at_the_kill, store.repo)
    shutil.rmtree(directory)


KINDS = {
    "embedded": lambda root: Embedded(root, restore_if_missing=False),
    "restoring": lambda root: Embedded(root, restore_if_missing=True, is_encrypted=True),
    "server": lambda root: Server(root, restore_if_missing=False),
    "restoring-server": lambda root: Server(root, restore_if_missing=True, is_encrypted=True),
}
"""How to create each kind of store below a directory."""
