"""The leader archives committed, sealed segments, oldest first, one at a time.

A `Sender` copies each file: `archive_command`, or the upload of `[backup] protect`. After each success the
leader proposes an `archived` entry. The log is thus the only record of how far the archive reaches, and every
future leader has it. The first such entry switches archiving on (R7), and is committed before anything is
archived.

A command may refuse a file that it has archived before. So until the entry is committed, this node notes the
file in raft/archived, and skips it.

A failed attempt is retried after a second. It is logged the first time and then at doubling intervals.

A timeline's history file is archived before its first segment, and marks a directory as the archive. Each new
leader sends it, unless raft/archived lists it, until the first segment of the timeline is archived. Later
leaders never do, because they could write it into the empty mount point of a missing volume.

A cluster that was made from another one's backup (--as-new-cluster) often starts with the settings of that
cluster, and so with its archive. There nothing is archived until an operator has confirmed it.

An `Archiver`, and its counters, live as long as the node; `run` lasts as long as one leadership. Cancelling
`run` kills the command's process group.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

from neumann.backup.archive.command import ArchiveCommand
from neumann.backup.archive.sender import SEE_LOG, Failure, Sender, Settings, Upload
from neumann.env.files import read_file, write_durable
from neumann.env.interfaces import Env
from neumann.errors import NeumannError
from neumann.format import history as history_format
from neumann.format import names
from neumann.format.history import History
from neumann.format.manifest import Archiving
from neumann.format.names import Paths
from neumann.format.node_files import decode_note, encode_note
from neumann.format.special import Archived, Break
from neumann.storage.wal.segment import SegmentInfo

_log = logging.getLogger(__name__)
_DIGEST = "sha256:"
_RETRY_S = 1.0
"""No backoff: every second of it would add to the data loss after an outage."""
_PROPOSE_RETRY_S = 1.0
_REASON_CHARS_MAX = 128


class PeerSearch(NamedTuple):
    """The result of a search for missing entries on the peers. Either `path` is a file with a segment from a
    peer. Or `path` is empty: no voter has the entries up to `gone_through`, or the `silent` voters have not
    answered."""

    path: str = ""
    name: str = ""
    last_index: int = 0
    gone_through: int = 0
    silent: tuple[str, ...] = ()


class ArchivedLog(Protocol):
    """What the archiver needs from its node. All results are current, and come from the event loop."""

    def settings(self) -> Settings:
        """The present settings; a reload may change them."""
        ...

    def archiving(self) -> Archiving:
        """What the applied log says about archiving."""
        ...

    def history(self) -> History: ...

    def first_retained_index(self) -> int:
        """The first index that this node's log still holds."""
        ...

    def sealed_segments(self, after_index: int) -> Sequence[SegmentInfo]:
        """Sealed segments whose entries are all committed, with last_index > after_index; oldest first."""
        ...

    async def verify_or_repair(self, path: str) -> bool:
        """Read every byte of a segment. False if it was corrupt, and a peer's copy has replaced it. Corrupt
        if no copy can replace it now."""
        ...

    def run_blocking(self, work: Callable[[], Any]) -> Awaitable[Any]:
        """Run the work in an I/O thread."""
        ...

    async def upload(self, path: str, name: str) -> None:
        """Copy a file to the repository of `protect`, verifying every byte; else NeumannError or OSError."""
        ...

    def client_age_ns(self, after_index: int) -> int:
        """The age of the oldest client entry after after_index, committed or not; 0 if there is none."""
        ...

    def client_entries(self, after_index: int) -> int:
        """The number of client entries after after_index, which is the end of a segment."""
        ...

    async def search_peers(self, first_index: int, last_index: int) -> PeerSearch:
        """Search the peers for entries that this node's log no longer has. NeumannError or OSError if a peer
        has them but they can't be fetched."""
        ...

    def force_snapshot(self) -> None:
        """Make and publish a snapshot now: recovery of what follows a break begins from it."""
        ...

    def propose(self, special: Archived | Break) -> Awaitable[int]:
        """Propose the entry, wait until it is committed, and return its index; else NeumannError."""
        ...


@dataclass(slots=True)
class ArchiveStatus:
    """The results of this node's attempts since its start. A time of 0 means never."""

    files_total: int = 0
    failures: Counter[str] = field(default_factory=Counter)
    failures_in_a_row: int = 0
    last_success_ns: int = 0
    last_failure_ns: int = 0
    last_file: str = ""
    last_error: str = ""
    remedy: str = ""
    """For the last failure, if only an operator can resolve it."""


class Lag(NamedTuple):
    """What is not yet archived: sealed segments, their bytes, client entries, the age of the oldest of
    these."""

    segments: int
    bytes: int
    entries: int
    seconds: float


def is_held(history: History, archiving: Archiving) -> bool:
    """Whether archiving waits for an operator: it was never on, and the cluster began as a copy."""
    return archiving == Archiving() and history.records[0].base_index > 0


def _digest(command: str) -> str:
    """Identifies a command in raft/archived."""
    return _DIGEST + hashlib.sha256(command.encode(errors="surrogatepass")).hexdigest()


class Archiver:
    """Call `run` once for each leadership, and `wake` when there may be something to archive."""

    def __init__(self, env: Env, paths: Paths, log: ArchivedLog) -> None:
        self.status = ArchiveStatus()
        self.has_history = False
        """Whether the archive has the history of this timeline, so that segments can follow."""
        self.given_up_through = 0
        """The last entry that no archive will have (`_break`)."""
        self._env = env
        self._paths = paths
        self._log = log
        self._command = ArchiveCommand(env, paths, log.run_blocking)
        self._upload = Upload(log.upload)
        self._wakened = asyncio.Event()
        self._pushed_through = 0
        """The last index that this node has archived. Its `archived` entry may not be committed yet."""
        self._is_released = False
        """Whether an operator has allowed this cloned cluster to archive; see `begin`."""
        self._is_retry_due = False
        """Whether the next attempt skips the delay after a failure."""
        self._resumed_ns: int | None = None
        self._hide_noted_command()

    def has_resumed_within(self, seconds: float) -> bool:
        """Whether archiving works, but came out of failures or skipped a gap this recently."""
        if self._resumed_ns is None or self.status.failures_in_a_row:
            return False
        return (self._env.clock.monotonic_ns() - self._resumed_ns) / 1e9 < seconds

    @property
    def is_held(self) -> bool:
        """Whether nothing is archived here until `begin` is called."""
        return not self._is_released and is_held(self._log.history(), self._log.archiving())

    def begin(self) -> None:
        """An operator confirms that the archive belongs to this cluster. The log says so once archiving is
        on."""
        self._is_released = True
        self.wake()

    def wake(self) -> None:
        """Look for work at once: a segment was sealed or committed, or the settings changed."""
        self._wakened.set()

    def retry(self) -> None:
        """Try again at once: an operator is waiting, who may have removed the cause of the failure."""
        self._is_retry_due = True
        self.wake()

    def lag(self) -> Lag:
        """What the archive lacks now. Any node can compute it from its own log."""
        archiving = self._log.archiving()
        waiting = self._log.sealed_segments(archiving.through)
        seconds = self._log.client_age_ns(archiving.through) / 1e9
        entries = self._log.client_entries(archiving.through)
        return Lag(len(waiting), sum(segment.bytes for segment in waiting), entries, seconds)

    async def give_up_waiting(self, reason: str) -> None:
        """Declare that what waits now will never be archived, because an operator's limit is reached (R7)."""
        through = self._log.archiving().through
        waiting = self._log.sealed_segments(through)
        if waiting:
            await self._break(through + 1, waiting[-1].last_index, reason[:_REASON_CHARS_MAX])
            self.wake()

    async def run(self) -> None:
        """Archive until cancelled. The caller leads, and has committed an entry of its own term."""
        self.status.failures_in_a_row = 0
        is_history_due = self._is_history_due()
        if not is_history_due:
            self._lay_out_history()
        dropped = 0
        while True:
            self.has_history = not is_history_due
            self._wakened.clear()
            if not self._log.settings().destination or self.is_held:
                await self._wakened.wait()
                continue
            if not self._log.archiving().on:
                dropped = self._log.first_retained_index() - 1
                await self._begin(dropped)
            elif is_history_due:
                is_history_due = not await self._push_history()
            elif self._log.archiving().through < dropped:
                await self._propose(dropped)
            elif not await self._push_oldest():
                await self._wakened.wait()

    @property
    def pushed_through(self) -> int:
        """The last archived index. It can be ahead of what the log records."""
        return max(self._pushed_through, self._log.archiving().through)

    async def push_history_at_shutdown(self) -> bool:
        """Archive the history file if it is still due, in one attempt."""
        if not self._is_history_due():
            return True
        return await self.push_at_shutdown(self._write_history())

    async def push_at_shutdown(self, path: str) -> bool:
        """Archive one file while `run` is idle or has ended, in one attempt."""
        name = path.rpartition("/")[2]
        if (failure := await self._attempt(path, name)) is not None:
            self._count_failure(name, failure)
        return failure is None

    async def _begin(self, dropped: int) -> None:
        """Switch archiving on. Entries that were dropped while it was off are first recorded as a gap, so
        that they never count as archived.

        Entries that were dropped before archiving was ever on are no gap. They are skipped later, once the
        history file is archived, because any recorded progress would make that file look archived too.
        """
        through, base_index = self._log.archiving().through, self._log.history().base.index
        if base_index < through < dropped:
            await self._break(through + 1, dropped, "archiving was off, and the log is gone")
        else:
            await self._propose(max(through, base_index))

    def _is_history_due(self) -> bool:
        """Whether nothing of this timeline is archived yet. Later each manifest has the history too."""
        archiving = self._log.archiving()
        return not archiving.on or archiving.through <= self._log.history().base.index

    def _write_history(self) -> str:
        """Write the history file on this node, durably, and return its path."""
        history = self._log.history()
        path = f"{self._paths.raft}/{names.history_name(history.timeline)}"
        data = history_format.encode(history)
        if not self._env.disk.exists(path) or read_file(self._env.disk, path) != data:
            write_durable(self._env.disk, path, data)
        return path

    def _lay_out_history(self) -> None:
        """Write the file for an operator, who may need it to begin an archive. Nothing waits for it."""
        try:
            self._write_history()
        except (NeumannError, OSError) as error:
            self.status.last_error = f"the history file could not be written: {error}"

    async def _push_history(self) -> bool:
        name = names.history_name(self._log.history().timeline)
        try:
            path = self._write_history()
        except (NeumannError, OSError) as error:
            await self._failed(name, Failure("disk", str(error)))
            return False
        if not await self._push(path, name):
            return False
        self._note(name)
        return True

    async def _push_oldest(self) -> bool:
        """Archive the oldest waiting segment; False if there is none. A failure also waits here."""
        through = self._log.archiving().through
        if self._pushed_through > through:
            await self._propose(self._pushed_through)
            return True
        waiting = self._log.sealed_segments(through)
        begin = waiting[0].first_index if waiting else self._log.first_retained_index()
        if begin > through + 1:
            await self._fill(through + 1, begin - 1)
            return True
        if not waiting:
            return False
        oldest = waiting[0]
        try:
            await self._log.verify_or_repair(oldest.path)
            is_done = await self._push(oldest.path, oldest.name)
            # If the segment is intact now, it was intact while the command read it. If not, the command must
            # read it again.
            if is_done and not self._sender().verifies_bytes:
                is_done = await self._log.verify_or_repair(oldest.path)
        except (NeumannError, OSError) as error:
            await self._failed(oldest.name, Failure("damaged", str(error)))
            return True
        if is_done:
            self._note(oldest.name)
            self._pushed_through = oldest.last_index
            await self._propose(oldest.last_index)
        return True

    async def _fill(self, first: int, last: int) -> None:
        """Handle entries that this log no longer has: archive them from a peer, or declare them lost."""
        name = names.segment_name(self._log.history().timeline, first)
        try:
            search = await self._log.search_peers(first, last)
        except (NeumannError, OSError) as error:
            text = f"a peer has it, and it could not be fetched: {error}"
            await self._failed(name, Failure("missing", text))
            return
        if search.path:
            if await self._push(search.path, search.name):
                self._note(search.name)
                self._pushed_through = search.last_index
                self._env.disk.unlink(search.path)
                await self._propose(search.last_index)
        elif search.silent:
            where = f"and {', '.join(search.silent)} did not report whether they have them"
            text = f"entries {first}..{last} are neither archived nor in the log here, {where}"
            await self._failed(name, Failure("missing", text))
        else:
            await self._break(first, search.gone_through, "no voter has them any more")

    async def _break(self, first: int, last: int, reason: str) -> None:
        """Declare that no archive has these entries. Recovery then begins from a snapshot after them."""
        before, self.given_up_through = self.given_up_through, last  # a waiting caller sees this first
        if await self._say(Break(first, last, reason)):
            self._resumed_ns = self._env.clock.monotonic_ns()
            self._log.force_snapshot()
        else:
            self.given_up_through = before

    async def _push(self, path: str, name: str) -> bool:
        """Archive one file. After a failure, wait for the next attempt and return False."""
        if (failure := await self._attempt(path, name)) is not None:
            await self._failed(name, failure)
        return failure is None

    def _sender(self) -> Sender:
        """The sender of the present settings. A reload can change it at any time."""
        return self._command if self._log.settings().command else self._upload

    async def _attempt(self, path: str, name: str) -> Failure | None:
        """Try once."""
        settings, sender = self._log.settings(), self._sender()
        if not sender.is_idempotent and name in self._read_note(settings.destination):
            return None
        if (failure := await sender.send(settings, path, name)) is not None:
            return failure
        status = self.status
        if status.failures_in_a_row:
            _log.warning("archiving works again: %s, after %d failures", name, status.failures_in_a_row)
            self._resumed_ns = self._env.clock.monotonic_ns()
        status.failures_in_a_row = 0
        status.files_total += 1
        status.last_success_ns = self._env.clock.wall_ns()
        status.last_file = name
        status.last_error = status.remedy = ""
        return None

    def _read_note(self, command: str) -> list[str]:
        """The files that this command has archived, but whose `archived` entry may not be committed yet."""
        lines = self._note_lines()
        return lines[1:] if lines and lines[0] in (_digest(command), command) else []

    def _note_lines(self) -> list[str]:
        try:
            return decode_note(read_file(self._env.disk, self._paths.archived), self._paths.archived)
        except (NeumannError, OSError):
            return []

    def _write_note(self, lines: list[str]) -> None:
        """Without disk space for the note, archiving continues: it frees space."""
        with contextlib.suppress(NeumannError, OSError):
            write_durable(self._env.disk, self._paths.archived, encode_note(lines))

    def _hide_noted_command(self) -> None:
        """Earlier releases noted the command itself, which may contain a password."""
        lines = self._note_lines()
        if lines and not lines[0].startswith(_DIGEST):
            self._write_note([_digest(lines[0]), *lines[1:]])

    def _note(self, name: str) -> None:
        if not self._sender().is_idempotent:
            self.note(name, self._log.settings().destination)

    def note(self, name: str, destination: str) -> None:
        """Note that a file was archived by this command, or in this repository."""
        noted, history = self._read_note(destination), names.history_name(self._log.history().timeline)
        if name not in noted:
            self._write_note([_digest(destination), *(one for one in noted if one == history), name])

    def may_have_archived(self, name: str, destination: str) -> bool:
        """Whether the note has this file, or cannot be read."""
        is_unreadable = not self._note_lines() and self._env.disk.exists(self._paths.archived)
        return is_unreadable or name in self._read_note(destination)

    def _count_failure(self, name: str, failure: Failure) -> None:
        self.status.failures_in_a_row += 1
        self.status.failures[failure.reason] += 1
        self.status.last_failure_ns = self._env.clock.wall_ns()
        self.status.remedy = failure.remedy
        before, self.status.last_error = (
            self.status.last_error,
            f"{name}: {failure.reason}: {failure.message}",
        )
        count = self.status.failures_in_a_row
        if count & (count - 1) == 0 or before != self.status.last_error:
            text = self.status.last_error.removesuffix(SEE_LOG)
            text += f": {failure.private}" if failure.private else ""
            text += f"; {failure.remedy}" if failure.remedy else ""
            _log.warning("archiving fails, and is tried again (failure %d): %s", count, text)

    async def _failed(self, name: str, failure: Failure) -> None:
        """Count a failure and wait. An operator's request or a change of the settings ends the wait."""
        self._count_failure(name, failure)
        settings = self._log.settings()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_RETRY_S):
                while not self._is_retry_due and self._log.settings() == settings:
                    self._wakened.clear()
                    await self._wakened.wait()
        self._is_retry_due = False

    async def _propose(self, through: int) -> None:
        """Say in the log that everything up to this index is archived."""
        await self._say(Archived(through))

    async def _say(self, entry: Archived | Break) -> bool:
        """Propose the entry. If that fails, return False; the caller tries again."""
        try:
            await self._log.propose(entry)
        except NeumannError as error:
            self.status.last_error = f"{entry} is not yet in the log: {error}"
            await asyncio.sleep(_PROPOSE_RETRY_S)
            return False
        return True
