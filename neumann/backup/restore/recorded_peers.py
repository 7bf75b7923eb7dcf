"""Queries the recorded members for an `aside-return` without a configuration, which knows no `peers`."""

from __future__ import annotations

from collections.abc import Sequence

from neumann.backup.restore.membership import newest_membership
from neumann.backup.restore.peers import query_peer, query_peers
from neumann.backup.restore.roster import Roster
from neumann.env.interfaces import Env, Net
from neumann.errors import NeumannError
from neumann.format.history import Seen
from neumann.format.names import Paths


async def refuse_serving_members(
    env: Env, node_id: str, cluster_id: bytes, states: Sequence[Paths]
) -> tuple[Seen, list[str]]:
    """Raise InUse if another member that one of these `states` records serves the cluster.

    Returns the highest timeline that the members know, and warnings about those that could not be asked.
    If the states have different addresses for a member, the last one counts.
    """
    records = [newest_membership(env.disk, paths, cluster_id) for paths in states]
    members = [member for record in records for member in record.configuration.members if member.address]
    others = {member.node_id: member.address for member in members if member.node_id != node_id}
    own_addresses = {member.address for member in members if member.node_id == node_id}
    warnings = [f"running members may be overlooked: {error}" for one in records for error in one.errors]

    replies = await query_peers(env.net, Roster(others), cluster_id)
    if replies.serving:
        # The cluster does not depend on a copy, which an operator may have made to read the old rows.
        if any([await _runs_at(env.net, node_id, cluster_id, address) for address in sorted(own_addresses)]):
            warnings.append(f"{node_id} runs in another directory; do not start this copy with its `peers`")
        else:
            replies.refuse_if_serving(cluster_id)

    if replies.silent:
        warnings.append(
            f"{', '.join(replies.silent)} did not respond, as expected if stopped or lost; "
            "make sure that no other member serves before you start this node"
        )
    warnings += [
        f"{peer} could not be asked, and may be serving; stop it before you start this node"
        for peer in replies.denying
    ]
    return replies.seen, warnings


async def _runs_at(net: Net, node_id: str, cluster_id: bytes, address: str) -> bool:
    """Return whether the node at this address confirms that it is this member."""
    try:
        report = await query_peer(net, address)
    except NeumannError:
        return False
    return report is not None and (report.get("node_id"), report["cluster_id"]) == (node_id, cluster_id)
