"""Names the writes of clients that have no session, so that row history and revert can tell them apart.

The log attributes a write to a session, and a *naming entry* gives a session the name of a writer
(format/naming.py). So the node keeps one named session for each writer, and sends that writer's commands in
it. A *run* is the writes of one name until it becomes idle, and may span several sessions.

A client's own session detects duplicates by their serial numbers. These sessions are only labels: a request
that arrives twice gets two serials, and is applied twice. If no session can be opened, the write is sent
without one.
"""

import asyncio
from dataclasses import dataclass

from neumann.env.loggers import get_logger
from neumann.errors import BadInput, NeumannError, OutcomeUnknown, TooLarge, Unavailable
from neumann.format import command, validation
from neumann.format.command import Command
from neumann.format.ids import Timeline
from neumann.format.naming import ProgramRun, encode_naming
from neumann.node.forwarding import LEADER_WAIT_S, REQUEST_TIMEOUT_S, ForwardedWrites
from neumann.node.lifecycle.host import Host
from neumann.storage.machine.outcome import Outcome, index_of

NAMES_MAX = 64
OPENINGS_MAX, OPENINGS_WINDOW_S = 64, 600.0
"""The rate limit for opening sessions. Each new session may evict that of another client, because the cluster
keeps only SESSIONS_MAX."""
IDLE_S = 600.0
"""A run ends after this time without a write."""
RENEWAL_S = 12 * 3600.0
"""A session loses its name when the naming entry expires from the repository, so a long run renews it."""
CLIENT_SERIAL_DIGITS = 18
"""The node's serials are longer than any that an HTTP client may send. A client that uses the node's session
by mistake, for example with a number copied from the history, thus cannot make a write look like a repeat."""
_OPENING_ATTEMPTS = 2
"""The first attempt may have been under way when its leader failed."""
_REFUSED_BY_SESSION = (Outcome.SESSION_EXPIRED, Outcome.SERIAL_FORGOTTEN)

log = get_logger(__name__)


@dataclass(slots=True)
class _WriterRun:
    """The current run of one writer. Times are those of the event loop.

    Attributes:
        used_s: When the writer last sent a write.
        first_session: The run's first session, which identifies the run in the log.
        session: The current session, or 0 while there is none.
        serial: The serial number of the latest command.
        next_opening_s: The time from which a write tries to open a new session.
        opening: While a session is being opened, a future that resolves when that attempt ends.
    """

    name: str
    used_s: float
    first_session: int = 0
    session: int = 0
    serial: int = 10**CLIENT_SERIAL_DIGITS
    next_opening_s: float = 0.0
    opening: asyncio.Future[None] | None = None


class NamedWrites:
    """Commits writes under their writers' names, and keeps their sessions. Use it on the event loop."""

    def __init__(self, host: Host, writes: ForwardedWrites) -> None:
        self._host = host
        self._writes = writes
        self._timeline: Timeline | None = None
        self._runs: dict[str, _WriterRun] = {}
        # When the recent attempts to open a session began, for the rate limit.
        self._openings_s: list[float] = []
        self._next_warning_s = 0.0

    async def write(self, name: str, plain: Command, timeout_s: float) -> tuple[int, int]:
        """Commit a command under a valid name, at most once, and return (index, Outcome)."""
        loop = asyncio.get_running_loop()
        begun_s = now_s = loop.time()
        while True:
            run = self._touch_run(name, now_s)
            if run is None or now_s >= run.next_opening_s:
                # At least half of the time is left for the write itself.
                await self._provide_session(name, plain, begun_s + min(timeout_s / 2, LEADER_WAIT_S))
                now_s = loop.time()
                run = self._touch_run(name, now_s)

            spent_s = now_s - begun_s
            if spent_s >= timeout_s:
                raise Unavailable(f"nothing was written within {timeout_s:g} s", remedy="try again")
            session, raw = _encode(plain, run)
            index, outcome = await self._writes.write(raw, timeout_s - spent_s, LEADER_WAIT_S - spent_s)
            if run is None or outcome not in _REFUSED_BY_SESSION:
                return index, outcome

            # Resending is safe: this copy had no effect, and it was the only one, because forwarding never
            # repeats a command that may have reached the log. An unknown outcome was raised above.
            if outcome == Outcome.SESSION_EXPIRED and run.session == session:
                run.session = 0
                run.next_opening_s = 0.0
            now_s = loop.time()

    def _touch_run(self, name: str, now_s: float) -> _WriterRun | None:
        """Return the current run of this name, if there is one, and restart its idle time."""
        timeline = self._host.running_replica().identity.timeline
        if timeline != self._timeline:  # After a restore, the same number may be another client's session.
            self._timeline = timeline
            self._runs = {}

        run = self._runs.get(name)
        if run is None or now_s - run.used_s >= IDLE_S:
            return None
        run.used_s = now_s
        return run

    async def _provide_session(self, name: str, plain: Command, deadline_s: float) -> None:
        """Open or renew the session of a name if the limits allow it, and wait until `deadline_s` at most.

        Concurrent writes share one attempt.
        """
        loop = asyncio.get_running_loop()
        for _ in range(_OPENING_ATTEMPTS):
            now_s = loop.time()
            run = self._touch_run(name, now_s) or _WriterRun(name, now_s)
            if now_s < run.next_opening_s or now_s >= deadline_s:
                return

            if run.opening is None:
                if not self._has_capacity(name, now_s) or not self._is_valid(plain):
                    return
                self._runs[name] = run
                self._openings_s.append(now_s)
                run.opening = loop.create_future()
                self._host.spawn(self._open_session(run, now_s))

            # No write waits for a renewal, because it can use the old session.
            if run.session:
                return
            await asyncio.wait([run.opening], timeout=deadline_s - now_s)

    def _has_capacity(self, name: str, now_s: float) -> bool:
        """Forget idle runs and old openings, and return whether the limits allow another session."""
        self._runs = {run.name: run for run in self._runs.values() if now_s - run.used_s < IDLE_S}
        self._openings_s = [at_s for at_s in self._openings_s if now_s - at_s < OPENINGS_WINDOW_S]

        if name not in self._runs and len(self._runs) >= NAMES_MAX:
            self._warn(name, f"this node already keeps {NAMES_MAX} names")
            return False
        if len(self._openings_s) >= OPENINGS_MAX:
            self._warn(name, f"this node has opened {OPENINGS_MAX} sessions in {OPENINGS_WINDOW_S:g} s")
            return False
        return True

    def _is_valid(self, plain: Command) -> bool:
        """Return whether the command is valid by this node's limits.

        An invalid command opens no session. Refusing it is left to the leader, whose limits count.
        """
        configured = self._host.config.limits
        limits = command.Limits(
            configured.key_bytes_max, configured.value_bytes_max, configured.batch_rows_max
        )
        try:
            validation.check(command.encode(plain), limits)
        except BadInput:
            return False
        return True

    async def _open_session(self, run: _WriterRun, begun_s: float) -> None:
        """Open a session and name it. The outcome of the naming entry does not matter: it is in the log."""
        session = 0
        try:
            session = index_of(*await self._writes.write(command.encode_open(), REQUEST_TIMEOUT_S))
            writer = ProgramRun(run.name, run.first_session or session)
            await self._writes.write(encode_naming(session, writer), REQUEST_TIMEOUT_S)
        except TooLarge as error:  # The name exceeds limits.key_bytes_max, so trying again would not help.
            run.next_opening_s = begun_s + RENEWAL_S
            self._warn(run.name, error.message)
        except NeumannError as error:
            if session or isinstance(error, OutcomeUnknown):
                self._warn(run.name, error.message)
            elif begun_s in self._openings_s:  # An outage or a pause must not use up the openings.
                self._openings_s.remove(begun_s)
        else:
            run.first_session = writer.run
            run.session = session
            run.next_opening_s = begun_s + RENEWAL_S
        finally:
            assert run.opening is not None
            run.opening.set_result(None)
            run.opening = None

    def _warn(self, name: str, reason: str) -> None:
        """Warn of an unnamed writer, at most once a minute, because each of its writes comes here."""
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._next_warning_s:
            self._next_warning_s = now_s + 60.0
            log.warning("the writer %r got no session, so history may show it as unnamed: %s", name, reason)


def _encode(plain: Command, run: _WriterRun | None) -> tuple[int, bytes]:
    """Encode the command with the run's next serial. Return its session (0 for none) and its bytes."""
    if run is not None and run.session:
        run.serial += 1
        try:
            return run.session, command.encode_in_session(plain, run.session, run.serial)
        except TooLarge:
            pass  # It may still fit without the bytes of the session.
    return 0, command.encode(plain)
