"""/admin/members, /admin/leader and /admin/rejoin: the members of the cluster, and its leader.

Any node accepts any of these requests; `rejoin` is about the node that gets it. The answer to a change is the
membership after it.
"""

from __future__ import annotations

from neumann.node.inputs import Flag, Inputs, Text, timeout
from neumann.node.node import Node
from neumann.server.http import Answer, answer, within
from neumann.server.request import Request
from neumann.server.routes import route

_TIMEOUT = timeout()


class MemberRoutes:
    """The handlers."""

    def __init__(self, node: Node) -> None:
        self._node = node

    @route("GET", "/admin/members", "metrics")
    async def get_members(self, request: Request, inputs: Inputs) -> Answer:
        """The members as the leader knows them."""
        return answer(await self._node.members())

    @route(
        "POST",
        "/admin/members",
        "operate",
        query=[_TIMEOUT],
        body=[Text("id", needed=True), Text("address", needed=True), Flag("learner"), _TIMEOUT],
    )
    async def post_member(self, request: Request, inputs: Inputs) -> Answer:
        """Let a node join. With `learner` it stays a learner until it is promoted."""
        return answer(
            await self._node.member_add(
                inputs["id"], inputs["address"], learner=inputs["learner"], timeout_s=inputs["timeout_s"]
            )
        )

    @route("DELETE", "/admin/members/{id}", "operate", query=[_TIMEOUT], body=[_TIMEOUT])
    async def delete_member(self, request: Request, inputs: Inputs) -> Answer:
        """Remove a member; the leader can be removed too."""
        return answer(await self._node.member_remove(inputs["id"], inputs["timeout_s"]))

    @route("POST", "/admin/members/{id}/promote", "operate", query=[_TIMEOUT], body=[_TIMEOUT])
    async def post_promote(self, request: Request, inputs: Inputs) -> Answer:
        """Make a learner that has caught up a voter."""
        return answer(await self._node.member_promote(inputs["id"], inputs["timeout_s"]))

    @route(
        "POST", "/admin/rejoin", "operate", query=[_TIMEOUT], body=[Text("data_dir", filled=True), _TIMEOUT]
    )
    async def post_rejoin(self, request: Request, inputs: Inputs) -> Answer:
        """Set this node's state aside; it joins again as new. `data_dir` guards against the wrong node."""
        return answer(await within(inputs["timeout_s"], self._node.rejoin(inputs["data_dir"])))

    @route(
        "POST",
        "/admin/leader/transfer",
        "operate",
        query=[_TIMEOUT],
        body=[Text("to", needed=True), _TIMEOUT],
    )
    async def post_transfer(self, request: Request, inputs: Inputs) -> Answer:
        """Make the voter `to` the leader; the answer comes when it leads."""
        return answer(await self._node.leader_transfer(inputs["to"], inputs["timeout_s"]))
