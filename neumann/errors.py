"""Every error that a caller can see, with its exit code and HTTP status. No other module defines either.

`message` says what failed and where; `remedy` says how to fix it. `code` is the stable identifier in JSON
responses and RPC errors. `code`, `exit_code` and `http_status` belong to the class, so one condition has the
same numbers on every interface.

A caller decides by an error's class or `detail`, never by its text. One that knows more than the code that
has failed calls `add_context`, `add_steps` or `prepend_step`. tests/test_tidy.py checks both rules.
"""

from typing import ClassVar

from neumann.error_flags import IN_REPOSITORY, LOST_DIRECTORY
from neumann.remedy import end_lines_at_commands


class NeumannError(Exception):
    """Base of all errors that a caller may see. `detail` is small and JSON-serializable, or empty."""

    code: ClassVar[str] = "failed"
    exit_code: ClassVar[int] = 1
    http_status: int = 500

    def __init__(self, message: str, *, remedy: str = "", detail: dict[str, object] | None = None) -> None:
        super().__init__(message)
        self.message = message
        self.remedy = remedy
        self.detail: dict[str, object] = detail or {}

    @property
    def remedy(self) -> str:
        """How to fix the error, or "". Each command in it ends its line."""
        return end_lines_at_commands(self._remedy)

    @remedy.setter
    def remedy(self, text: str) -> None:
        self._remedy = text

    def add_context(self, context: str) -> None:
        """Begin the message with what the failure means to the caller."""
        self.message = f"{context}: {self.message}"

    def add_steps(self, *steps: str) -> None:
        """Append steps to the remedy."""
        self._remedy = "; ".join(filter(None, [self._remedy, *steps]))

    def prepend_step(self, step: str, *, is_alternative: bool = False) -> None:
        """Begin the remedy with `step`. If it `is_alternative`, the rest follows after "or"."""
        rest = f"or: {self._remedy or 'try again'}" if is_alternative else self._remedy
        self._remedy = step
        self.add_steps(rest)

    def __str__(self) -> str:
        return end_lines_at_commands(f"{self.message}; {self.remedy}" if self._remedy else self.message)


class BadInput(NeumannError):
    """The request, flag, file or target is invalid. Nothing was changed."""

    code, exit_code, http_status = "bad_input", 2, 400


class ConfigError(BadInput):
    """The configuration is invalid: an unknown key, a wrong type, or conflicting values."""

    code = "bad_config"


class WrongKey(BadInput):
    """The encryption key is missing or does not match the repository. Nothing was changed."""

    code = "wrong_key"


class ModelMismatch(BadInput):
    """A value does not fit a table's model. `detail` has `table` and `key`. A stored row gives HTTP 500."""

    code = "model_mismatch"


class TooLarge(BadInput):
    """A key, value, command or request is larger than its limit."""

    code, http_status = "too_large", 413


class Unauthorized(NeumannError):
    """The request has no token, or an unknown one."""

    code, exit_code, http_status = "unauthorized", 2, 401


class Forbidden(Unauthorized):
    """Permission denied: the token lacks the required role, or the request is cross-origin."""

    code, http_status = "forbidden", 403


class NotFound(NeumannError):
    """The requested row, snapshot or file does not exist."""

    code, exit_code, http_status = "not_found", 10, 404


class Compacted(NeumannError):
    """The changes since that revision are no longer kept. Read the rows again, and watch from there."""

    code, exit_code, http_status = "compacted", 3, 410


class LockLost(NeumannError):
    """A lock expired or was deleted while its block ran, so another client may have held it."""

    code, exit_code, http_status = "lock_lost", 9, 409


class ConditionFailed(NeumannError):
    """The row does not match the condition of a conditional write. Nothing was written."""

    code, exit_code, http_status = "condition", 9, 412


class Unavailable(NeumannError):
    """A transient error: no leader, a node still starting, or an unreachable peer. Not applied; retry."""

    code, exit_code, http_status = "unavailable", 8, 503


class NotLeader(Unavailable):
    """This request needs the leader. `detail` has `leader` and `address` if they are known."""

    code = "not_leader"


class BackPressure(Unavailable):
    """Too many requests are in flight. Not applied; back off and retry."""

    code, http_status = "back_pressure", 429


class DiskFull(Unavailable):
    """Not enough disk space. Not applied; writes resume automatically once space is freed."""

    code = "disk_full"


class AccessDenied(Unavailable):
    """A repository's storage denied access. Correct the credentials, or grant `detail["permission"]`."""


class OutcomeUnknown(NeumannError):
    """The operation started, but no result was received: it may or may not take effect."""

    code, exit_code, http_status = "outcome_unknown", 8, 504


class SessionExpired(OutcomeUnknown):
    """The client's session or serial has expired. Not applied now; an earlier attempt may have been."""

    code, exit_code, http_status = "session_expired", 9, 409


class Paused(NeumannError):
    """An operator paused writes. Not applied; `detail` has `until` if it is known."""

    code, exit_code, http_status = "paused", 9, 503


class RefusedByState(NeumannError):
    """The request is not allowed in the current state; the message names both."""

    code, exit_code, http_status = "refused", 9, 409


class ColdObject(RefusedByState):
    """Needed objects are in an archive storage class. `detail` has their `paths`; the remedy thaws them."""

    code = "cold_object"


class InUse(NeumannError):
    """A lock or a port is in use, or the cluster is still running."""

    code, exit_code, http_status = "in_use", 7, 409


class LockTimeout(InUse, TimeoutError):
    """A lock was not acquired within `wait_s`. It is also a TimeoutError."""

    code = "lock_timeout"


class QueueTimeout(NeumannError, TimeoutError):
    """A queue had no due job within `wait_s`. It is also a TimeoutError."""

    code, exit_code, http_status = "queue_timeout", LockTimeout.exit_code, LockTimeout.http_status


class WrongHistory(NeumannError):
    """Files or nodes belong to another cluster or timeline; the message names both and the remedy."""

    code, exit_code, http_status = "wrong_history", 6, 409


class TimelineChanged(WrongHistory):
    """The cluster was restored after this client pinned its timeline; revisions that it knows may be gone."""

    code = "timeline_changed"


class BeyondArchive(NeumannError):
    """The recovery target lies outside what the archive covers; the message gives the range."""

    code, exit_code, http_status = "beyond_archive", 3, 409


class ArchiveGap(NeumannError):
    """A part of the log is missing between two archived files; the message names the range."""

    code, exit_code, http_status = "gap", 4, 409


class Corrupt(NeumannError):
    """Durable data is corrupt. It is never silently truncated and never served."""

    code, exit_code, http_status = "corrupt", 5, 503


class FormatTooNew(NeumannError):
    """The data was written by a newer release; the message names the release to use."""

    code, exit_code, http_status = "format_too_new", 6, 409


class StorageFailed(NeumannError):
    """A write or fsync failed. This is fatal: the node stops and does not retry."""

    code, exit_code, http_status = "storage_failed", 1, 500


class InternalError(NeumannError):
    """A bug in neumann, which says nothing about the data. `detail` has the `traceback`."""

    code = "internal"


def directory_lost(data_dir: str, cause: str) -> StorageFailed:
    """Build the error of a node whose data directory is gone. `detail` has `lost_directory`."""
    return StorageFailed(
        f"lost the data directory {data_dir}: {cause}",
        remedy="put the directory back or restore a backup, then start the node or open the store again",
        detail={LOST_DIRECTORY: data_dir},
    )


def repository_full(message: str) -> DiskFull:
    """Build the error for a full repository, rather than a node's disk. `detail` has `in_repository`."""
    return DiskFull(message, remedy="free some space there", detail={IN_REPOSITORY: True})


def all_error_classes() -> dict[str, type[NeumannError]]:
    """Return the class for each `code`, to turn an error response back into its exception."""
    classes: dict[str, type[NeumannError]] = {}
    queue: list[type[NeumannError]] = [NeumannError]
    while queue:
        cls = queue.pop()
        if "code" in vars(cls):  # a subclass without its own code travels as its base class
            classes[cls.code] = cls
        queue.extend(cls.__subclasses__())
    return classes
