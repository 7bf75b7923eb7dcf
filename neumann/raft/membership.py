"""The configurations in the local log. The newest one is in force as soon as it is appended (thesis 4.1).

If the frame that brought it is truncated, the one before it comes back. So this keeps every configuration
after the log's base, and the one that was in force at the base.
"""

from __future__ import annotations

from neumann.format import special
from neumann.format.frame import Frame
from neumann.format.ids import VOTER, Candidate, Configuration, Member


class Memberships:
    """Configurations by the index of their entry, oldest first. The public fields describe the newest one:
    its voters, the other members, each member's storage, and whether `own` (this node with this storage)
    votes."""

    __slots__ = (
        "_history",
        "configuration",
        "index",
        "is_voter",
        "others",
        "own",
        "storages",
        "voters",
    )

    def __init__(self, own: Candidate, index: int, configuration: Configuration) -> None:
        self.own = own
        self.reset(index, configuration)

    def reset(self, index: int, configuration: Configuration) -> None:
        """Forget all configurations; `configuration`, from entry `index`, is in force."""
        self._history = [(index, configuration)]
        self._take_newest()

    def append(self, index: int, configuration: Configuration) -> None:
        """Add a newer configuration from the log."""
        assert index > self.index
        self._history.append((index, configuration))
        self._take_newest()

    def append_frame(self, frame: Frame) -> None:
        """Take the configuration in this frame of that kind, if it can be decoded."""
        entry = special.decode(frame)
        if isinstance(entry, Configuration):
            self.append(frame.header.last_index, entry)

    def truncate_after(self, index: int) -> None:
        """The log after `index` was cut."""
        if self.index > index:
            self._history = [entry for entry in self._history if entry[0] <= index]
            self._take_newest()

    def drop_before(self, index: int) -> None:
        """The log up to `index` was dropped. Keep only the configuration in force there, and later ones."""
        older = [entry for entry in self._history if entry[0] <= index]
        self._history = older[-1:] + self._history[len(older) :]

    def at(self, index: int) -> Configuration:
        """The configuration in force at `index`, which is not before the log's base."""
        return max(entry for entry in self._history if entry[0] <= index)[1]

    @property
    def removed_self(self) -> Member | None:
        """This node as a voter of the previous configuration, if the newest one has removed it. A node whose
        id is still there, as a learner or with another storage, was not removed."""
        if self.own.node_id in self.storages or len(self._history) < 2:
            return None
        _, previous = self._history[-2]
        return next((m for m in previous.members if m[:2] == self.own and m.role == VOTER), None)

    def _take_newest(self) -> None:
        assert self._history, "a truncation never reaches behind the log's base"
        self.index, self.configuration = self._history[-1]
        members = self.configuration.members
        self.voters = self.configuration.voters
        self.others = tuple(m.node_id for m in members if m.node_id != self.own.node_id)
        self.storages = {m.node_id: m.storage_id for m in members}
        self.is_voter = any(m[:2] == self.own and m.role == VOTER for m in members)
