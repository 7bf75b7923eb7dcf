"""A conflict of timelines, and the commands that show and end it. timelines.py decides what conflicts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from neumann.backup.archive.catalog import Catalog
from neumann.error_flags import RETIRE
from neumann.errors import NeumannError
from neumann.format.history import History
from neumann.format.ids import Timeline
from neumann.remedy import admin_command


class Conflict(NamedTuple):
    """Timelines of which each may have writes that another lacks. Only an operator can choose one.

    cause    what is wrong, as the message of an error
    forks    for each side, the index after which another side lacks its entries
    retire   for each side that the operator may keep, the timelines to retire in order to keep it
    """

    cause: str
    forks: Mapping[Timeline, int]
    retire: Mapping[Timeline, Sequence[Timeline]]

    @classmethod
    def between(
        cls,
        catalog: Catalog,
        cause: str,
        sides: Sequence[History],
        rivals: Mapping[Timeline, Sequence[Timeline]],
    ) -> Conflict:
        """`rivals` has the competitors of each side that may be kept. The archive may lack a side."""
        forks = {side.timeline: min(map(side.shared_index, sides)) for side in sides}
        histories = {**catalog.histories, **{side.timeline: side for side in sides}}
        retired = [history for timeline, history in histories.items() if timeline in catalog.retired]
        retire = {}
        for kept, others in rivals.items():
            # `timeline-retire` refuses to drop the writes of a retired timeline that it does not name.
            sharing = [
                one.timeline
                for one in retired
                if any(
                    one.shared_index(histories[other]) > one.shared_index(histories[kept]) for other in others
                )
            ]
            retire[kept] = list(dict.fromkeys([*others, *sharing]))
        return cls(cause, forks, retire)

    @property
    def detail(self) -> dict[str, object]:
        """The conflict as the `detail` of a WrongHistory error."""
        return {
            "timelines": [str(side) for side in self.forks],
            RETIRE: {str(kept): list(map(str, others)) for kept, others in self.retire.items()},
            "forks": {str(side): index for side, index in self.forks.items()},
        }

    def remedy(self, options: Sequence[str]) -> str:
        """What keeps every write comes first, and each command that discards writes says whose.
        `options` name the repository."""
        steps = [
            f"to see what {side} wrote: "
            + admin_command("diff", *options, "--timeline", side, "--from", f"{index}@{side}")
            for side, index in self.forks.items()
        ]
        steps.append(
            "to keep the rows of every side, carry them over before you retire one "
            "(docs/runbook.md, Two timelines conflict)"
        )
        steps += [
            f"to keep {kept} and discard the writes of {' and '.join(map(str, others))} that it lacks: "
            + admin_command("timeline-retire", *options, *others)
            for kept, others in self.retire.items()
            if others
        ]
        return "; ".join(steps)


def is_conflict(error: NeumannError) -> bool:
    """Whether the error has the `detail` of a Conflict."""
    return RETIRE in error.detail
