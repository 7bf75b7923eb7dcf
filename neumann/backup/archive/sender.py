"""How the archiver hands over a file: to `archive_command` (command.py), or to the upload of `protect`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NamedTuple, Protocol

from neumann.errors import NeumannError

SEE_LOG = "; see the leader's log"


class Settings(NamedTuple):
    """Where files go: to a command, or to the repository of `protect`. Each attempt reads the settings again,
    so a reload takes effect."""

    command: str
    timeout_s: float
    repository: str = ""

    @property
    def destination(self) -> str:
        """The command or the repository; "" if archiving is not configured."""
        return self.command or self.repository


class Failure(NamedTuple):
    """A failed attempt. `reason` labels the metric. `private` may quote the command: it is only logged."""

    reason: str
    message: str
    private: str = ""
    remedy: str = ""


class Sender(Protocol):
    """Copies one file to the archive."""

    is_idempotent: bool
    """Whether a file may be sent twice. If not, the archiver notes each file that was sent."""
    verifies_bytes: bool
    """Whether a corrupt file is refused. If not, the archiver verifies a segment again after it was sent."""

    async def send(self, settings: Settings, path: str, name: str) -> Failure | None:
        """Try once. None means that the archive has the file."""
        ...


class Upload:
    """The `Sender` of `[backup] protect`."""

    is_idempotent = True
    verifies_bytes = True

    def __init__(self, upload: Callable[[str, str], Awaitable[None]]) -> None:
        self._upload = upload

    async def send(self, settings: Settings, path: str, name: str) -> Failure | None:
        try:
            await self._upload(path, name)
        except (NeumannError, OSError) as error:
            return Failure("exit", str(error))  # the label that a failed wal-push has
        return None
