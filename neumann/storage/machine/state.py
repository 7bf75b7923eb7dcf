"""The small part of the state that is not rows: what special entries set, and the sessions.

Every manifest holds it, as of the manifest's index. Only `apply_special` changes it, with two exceptions:
data frames also move `applied`, and apply.py changes the sessions.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from neumann.format.frame import FrameHeader
from neumann.format.ids import Configuration, LogPoint
from neumann.format.limits import FENCING_LEVEL, TERM_GAPS_MAX
from neumann.format.manifest import Archiving, Compaction, Manifest, TableRef, TermGap
from neumann.format.special import Archived, Break, Ended, Marker, Noop, Pause, Resume, Special
from neumann.storage.machine.sessions import Sessions


@dataclass(slots=True)
class MachineState:
    """The state at `applied`, the end of a frame with the time `time_ns`.

    `configuration_index` is the entry that set the configuration. A manifest does not keep that index; a
    state from a manifest has the manifest's own index instead. `term_gaps` are the newest gaps between two
    terms, with the one that each Noop ends. They show when the cluster was inactive (discovery/fencing.py).
    """

    configuration: Configuration
    configuration_index: int
    pause: Pause | None
    archiving: Archiving
    feature_level: int
    applied: LogPoint
    time_ns: int
    sessions: Sessions = field(default_factory=Sessions)
    term_gaps: tuple[TermGap, ...] = ()
    ended: Ended | None = None

    @classmethod
    def from_manifest(cls, manifest: Manifest) -> MachineState:
        return cls(
            manifest.configuration,
            manifest.point.index,
            manifest.pause,
            manifest.archiving,
            manifest.feature_level,
            manifest.point,
            manifest.time_ns,
            Sessions(manifest.sessions),
            manifest.term_gaps,
            manifest.ended,
        )

    def manifest(
        self, before: Manifest, tables: tuple[TableRef, ...], compaction: Compaction | None = None
    ) -> Manifest:
        """The snapshot of this state with these tables, on the timeline of `before`."""
        return before._replace(
            point=self.applied,
            time_ns=self.time_ns,
            configuration=self.configuration,
            pause=self.pause,
            archiving=self.archiving,
            tables=tables,
            compaction=compaction,
            feature_level=self.feature_level,
            sessions=self.sessions.records(),
            term_gaps=self.term_gaps,
            ended=self.ended,
        )

    def copy(self) -> MachineState:
        """A copy that later entries do not change."""
        return replace(self, sessions=self.sessions.copy())


def apply_special(state: MachineState, header: FrameHeader, special: Special | None) -> None:
    """Apply a frame's special entry. None is one that can't be decoded, and changes nothing (R3)."""
    match special:
        case Configuration():
            state.configuration = special
            state.configuration_index = header.first_index
        case Pause():
            state.pause = special
        case Resume():
            state.pause = None
        case Archived(through):
            state.archiving = Archiving(True, max(through, state.archiving.through))
        case Break(first=0):
            state.archiving = state.archiving._replace(on=False)
        case Break(_, last):
            state.archiving = state.archiving._replace(through=max(last, state.archiving.through))
        case Marker():
            state.feature_level = max(state.feature_level, special.feature_level)
        case Noop() if state.feature_level >= FENCING_LEVEL:  # each leader begins its term with one
            gap = TermGap(state.time_ns, header.time_ns)
            state.term_gaps = (*state.term_gaps, gap)[-TERM_GAPS_MAX:]
        case Ended():
            state.ended = state.ended or special
    state.applied = header.end
    state.time_ns = header.time_ns
