"""Decides what a starting node does about the log that it finds. One table of rules, and no I/O.

The log is a series of *segment* files with *frames*, which are checksummed runs of entries. The store's
*manifest* names the frame up to which its table files hold the writes. recover.py applies the verdict.

The *sync mark* records how far the log is known to be durable. A bad frame up to the mark was once intact, so
it is corruption, even if a file only ends early. A bad frame after the mark is a torn write. That holds even
if valid frames follow it, because a disk may store the sectors of one batch in any order (R8 in
docs/internals/architecture.md).

Corruption that the newest snapshot covers does not reach these rules: the node still has those writes in its
table files, and discover.py skips it. After later corruption, the node may have lost entries that it
acknowledged. It then records a *floor*, the position that its log once reached. Until it has caught up, it
does not campaign, and votes only for candidates whose logs reach the floor.
"""

from collections.abc import Callable
from enum import Enum
from typing import NamedTuple


class LogVerdict(Enum):
    """What to do with the log. Bytes that are cut off are always saved in a copy first.

    INTACT    continue
    TORN      cut what follows the end; it was never acknowledged
    CORRUPT   cut it too, and keep a floor at the last frame that may have been acknowledged
    LOST      the same, but that frame's position is unknown
    REFUSED   change nothing
    """

    INTACT = "intact"
    TORN = "torn"
    CORRUPT = "corrupt"
    LOST = "lost"
    REFUSED = "refused"


class LogState(NamedTuple):
    """How the log was found.

    base_index, end_index   the point before the first good frame, and the end of the last one
    mark_index              the index of the sync mark
    manifest_index          the index of the store's newest manifest
    mark_found              the log has exactly the mark's frame end, at the mark's position in the files; or
                            it begins there, because the segment that the mark names was dropped
    mark_segment_lost       the log ends with a seal at the mark's point, and the next segment, which the mark
                            names, is missing or empty
    manifest_found          the log has exactly the manifest's frame end
    tail_known              the frames from the mark's position on are readable, or an orderly stop left none
    bytes_after             after the last good frame, its file has bytes that are not zeros
    files_after             segments follow that do not continue it
    """

    base_index: int
    end_index: int
    mark_index: int
    manifest_index: int
    mark_found: bool
    mark_segment_lost: bool
    manifest_found: bool
    tail_known: bool
    bytes_after: bool
    files_after: bool


class Rule(NamedTuple):
    """One row of `RULES`. Its `why` completes the message "the log of this node ..."."""

    name: str
    holds: Callable[[LogState], bool]
    verdict: LogVerdict
    why: str


ENDS_BELOW_MANIFEST = "ends below the manifest"
"""The name of the rule for a log that may still fit an older manifest (replica/opening.py)."""

RULES = (
    # The log does not fit the store's manifest.
    Rule(
        "head missing",
        lambda state: state.base_index > state.manifest_index,
        LogVerdict.REFUSED,
        "starts after the store's newest manifest: entries between them are missing",
    ),
    Rule(
        ENDS_BELOW_MANIFEST,
        lambda state: state.end_index < state.manifest_index,
        LogVerdict.REFUSED,
        "is corrupt or ends where the store's newest manifest stands, and can't be resumed after it",
    ),
    Rule(
        "manifest not found",
        lambda state: not state.manifest_found,
        LogVerdict.REFUSED,
        "has another frame, or none, where the store's manifest names one: they are not of one node",
    ),
    # The log does not fit the sync mark.
    Rule(
        "corrupt below the mark",
        lambda state: state.end_index < state.mark_index and state.tail_known,
        LogVerdict.CORRUPT,
        "is corrupt where it was once durable",
    ),
    Rule(
        "ends below the mark",
        lambda state: state.end_index < state.mark_index,
        LogVerdict.LOST,
        "ends before what was once durable, and what followed it is not known",
    ),
    Rule(
        "mark's segment missing",
        lambda state: state.mark_segment_lost and not state.tail_known,
        LogVerdict.LOST,
        "has lost the segment that the sync mark names, and what was in it is not known",
    ),
    Rule(
        "mark not found",
        lambda state: (
            state.base_index <= state.mark_index and not state.mark_found and not state.mark_segment_lost
        ),
        LogVerdict.REFUSED,
        "has another frame, or none, where the sync mark names one: they are not of one disk",
    ),
    # Everything that is known to have been durable is present.
    Rule(
        "torn batch",
        lambda state: state.bytes_after or state.files_after,
        LogVerdict.TORN,
        "has a torn batch above the sync mark",
    ),
    Rule("intact", lambda _: True, LogVerdict.INTACT, "is intact"),
)


def classify(state: LogState) -> Rule:
    """Return the first rule that holds."""
    return next(rule for rule in RULES if rule.holds(state))
