"""Sessions apply once: the answers for each (session, serial), and what the replicas made of it.

All answers for one (session, serial) are equal, and the log has that command there. However many copies the
log holds, only the first one writes rows, on every replica. At the end each replica's table of sessions is
the model's (thesis 6.3).
"""

from __future__ import annotations

import msgpack

from neumann.format import command as command_format
from neumann.storage.machine.sessions import Sessions as Table
from tests.sim.checkers.committed import Committed
from tests.sim.checkers.violation import require
from tests.sim.model import SERIAL_FORGOTTEN, SESSION_EXPIRED

OPEN = command_format.encode_open()
Answer = tuple[int, int]
"""(index, outcome)."""


class Sessions:
    """Each client calls this when it gets answers. `repeats` counts further answers for the same command."""

    def __init__(self, committed: Committed) -> None:
        self.repeats = 0
        self._committed = committed
        self._responses: dict[tuple[int, int], Answer] = {}

    def opened(self, index: int, outcome: int) -> None:
        """A client heard that its session is open."""
        model = self._committed.model
        require(model.commands.get(index) == OPEN, f"a session was opened at {index}, which is no open")
        require(model.outcomes[index] == outcome, f"the open at {index} was told {outcome}")

    def answered(self, session: int, serial: int, command: bytes, answer: Answer) -> None:
        """One copy of a command was answered with (index, outcome)."""
        index, outcome = answer
        model, text = self._committed.model, f"serial {serial} of session {session}"
        require(model.commands.get(index) == command, f"{text}: {index} holds another command")
        require(model.outcomes[index] == outcome, f"{text}: told {outcome} of {index}")
        if outcome in (SESSION_EXPIRED, SERIAL_FORGOTTEN):
            return
        known = self._responses.get((session, serial))
        self._responses[session, serial] = answer
        require(known in (None, answer), f"{text}: told {known}, and then {answer}")
        self.repeats += known is not None

    def finish(self, node_id: str, revisions: dict[str, int], table: Table) -> None:
        """Check a replica's rows, as row -> revision, and its sessions, when everything is applied."""
        model = self._committed.model
        firsts: dict[tuple[int, int], int] = {}
        later: dict[int, int] = {}
        for index, packed in sorted(model.commands.items()):
            session, serial = msgpack.unpackb(packed, use_list=False)[4:6]
            if session and firsts.setdefault((session, serial), index) != index:
                later[index] = firsts[session, serial]
        for row, revision in revisions.items():
            require(
                revision not in later,
                f"{node_id}: {row!r} is of {revision}, a repeat of what {later.get(revision)} had done",
            )
        for request, (index, _) in self._responses.items():
            require(
                index not in later,
                f"serial {request[1]} of session {request[0]} was told of a repeat, {index}",
            )
        own = [(r.id, r.highest, {a[0]: a[1:] for a in r.answers}) for r in table.records()]
        require(own == model.sessions(), f"{node_id}: its table of sessions is not what the log says")
