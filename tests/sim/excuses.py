"""The errors that excuse a node's stop, or its refusal to start, when bits rotted on its disk
(docs/runbook.md).

Only damage that really happened is an excuse. If an error names a file (`path` in its detail), a bit must
have rotted in exactly that file. It may have another name: a published snapshot's table is a link to the
store's. An error without a file excuses only a start, which judges the whole log and may notice damage only
by what follows it; it never excuses a running member. A member must also have asked the other nodes first, if
they may have the file: a table, or a final segment. world.py calls this.
"""

from __future__ import annotations

import posixpath

from neumann.errors import Corrupt, RefusedByState
from neumann.format import names
from neumann.node.replica.replica import Replica
from tests.sim.machine import Machine

MAY_REFUSE = frozenset({"segment", "manifest"})
"""Damage in these may make a node refuse to start: in the log at the newest manifest's place, in the log of a
sole voter, or in a manifest that no log leads to."""
MAY_STOP = MAY_REFUSE | {"table"}
"""Damage in these may also stop a running node: it needs the file, and no peer sent it in time."""
MAY_LOSE = frozenset({"segment"})
"""Damage in these may take frames that a node acknowledged; it raises its floor for them (R8)."""


def may_refuse(machine: Machine, error: BaseException) -> bool:
    """Whether the node may refuse to start with this error."""
    if not isinstance(error, Corrupt | RefusedByState):
        return False
    path = error.detail.get("path")
    kinds = machine.rotten_kinds if path is None else machine.kinds_at(str(path))
    return not MAY_REFUSE.isdisjoint(kinds)


def may_stop(machine: Machine, error: BaseException) -> bool:
    """Whether the node may stop by itself with this error, after it has started."""
    if not isinstance(error, Corrupt):
        return False
    node = machine.node
    replica = node.replica if node is not None else None
    path = error.detail.get("path")
    if path is None:
        return replica is None and not MAY_REFUSE.isdisjoint(machine.rotten_kinds)
    has_asked = replica is None or _has_asked(machine, replica, posixpath.basename(str(path)))
    return has_asked and not MAY_STOP.isdisjoint(machine.kinds_at(str(path)))


def _has_asked(machine: Machine, replica: Replica, name: str) -> bool:
    """Whether this process has asked any peer for that file, if a peer may have it."""
    others = [m for m in replica.raft.configuration.members if m.node_id != machine.name]
    is_shared = names.parse_table(name) is not None or _is_long_settled(replica, name)
    return not others or not is_shared or machine.has_asked_for(name)


def _is_long_settled(replica: Replica, name: str) -> bool:
    """Whether this segment and the next are final. Then this one was final when the damage was met."""
    behind = [segment.name for segment in replica.wal.segments() if segment.name > name]
    segments = replica.repair.segments
    return bool(behind) and segments.is_final(name) and segments.is_final(behind[0])
