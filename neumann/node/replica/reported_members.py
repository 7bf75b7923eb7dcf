"""The members that a replica knows only from the reports of other nodes.

A node that missed an addition would refuse the certificate of the added leader, and so never receive the
entry that names it. These members are admitted and can be dialled. The Raft core never sees them, so they do
not count for a quorum.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from neumann.raft import Raft


class ReportedMembers(NamedTuple):
    """The membership that was committed at `members_index`. An address is "" if no report has named it."""

    members_index: int
    addresses: Mapping[str, str]

    def is_needed_by(self, raft: Raft) -> bool:
        """Whether the node's own membership may be older. One that is not committed may yet be undone."""
        return raft.commit_index < max(self.members_index, raft.configuration_index)


NONE_REPORTED = ReportedMembers(0, {})
