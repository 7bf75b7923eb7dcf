"""Finds mistakes in `listen`, `advertise` and `peers` that keep running nodes from reaching each other."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from neumann.config import NodeConfig, is_loopback, split_address
from neumann.env.interfaces import Locality
from neumann.format.status import Problem
from neumann.node.discovery.quorum_loss import Advice

log = logging.getLogger(__name__)

LISTEN = "listen"
Locate = Callable[[str], Awaitable[Locality]]


async def address_problems(own: NodeConfig, locate: Locate) -> list[tuple[str, Problem]]:
    """Each probable mistake, with the id of the node that it makes unreachable.

    They are only warnings, because a proxy may forward the connections."""
    if not (own.listen and own.others):
        return []
    loopback = await _loopback_problem(own, locate)
    return [*([(own.id, loopback)] if loopback else []), *_http_port_problems(own)]


def advertises_loopback(own: NodeConfig) -> bool:
    """A name that is 127.0.1.1 here does not count, because other machines resolve it differently."""
    return bool(own.advertise) and is_loopback(split_address(own.advertise)[0])


async def _loopback_problem(own: NodeConfig, locate: Locate) -> Problem | None:
    listens_on_loopback = await locate(own.listen) is Locality.LOOPBACK
    if not (listens_on_loopback or advertises_loopback(own)):
        return None
    advertised, *others = await asyncio.gather(*map(locate, [own.advertise, *own.others.values()]))
    is_dialled_elsewhere = advertised in (Locality.THIS_MACHINE, Locality.OTHER_MACHINE)
    if not (is_dialled_elsewhere or Locality.OTHER_MACHINE in others):
        return None
    key, address = ("listen", own.listen) if listens_on_loopback else ("advertise", own.advertise)
    verb = "is" if is_loopback(split_address(address)[0]) else "resolves to"
    return Problem(
        LISTEN,
        f"peers cannot reach {own.id}, because its `{key}`, {address}, {verb} a loopback address",
        f"set [node] {key} on {own.id} to its IP address in the peers' network, and restart it",
    )


def _http_port_problems(own: NodeConfig) -> list[tuple[str, Problem]]:
    """The nodes of a cluster usually have the same two ports."""
    if not own.admin_listen:
        return []
    (_, port), (_, http_port) = split_address(own.listen), split_address(own.admin_listen)
    remedy = f"in `peers` and `advertise`, use the port of [node] listen (here {port}), and restart {own.id}"
    return [
        (node_id, Problem(LISTEN, f"the address of {node_id}, {address}, has the HTTP port", remedy))
        for node_id, address in {own.id: own.advertise, **own.others}.items()
        if split_address(address)[1] == http_port != port
    ]


class AddressCheck:
    """The `address_problems` of a running node, without those that a probe has disproved."""

    def __init__(self) -> None:
        self._checked: NodeConfig | None = None
        self._found: list[tuple[str, Problem]] = []
        self._reached: set[str] = set()

    async def update(self, own: NodeConfig, locate: Locate) -> None:
        """Check a new configuration, and log its problems. While no peer reaches this node for an unknown
        reason, check again, because a name may not have resolved before."""
        if own == self._checked and (self._found or own.id in self._reached):
            return
        self._found, self._checked = await address_problems(own, locate), own
        for _, problem in self._found:
            log.warning("%s", warning_text(problem))

    def note_reached(self, node_id: str) -> None:
        """A probe has reached that node, which may be this one."""
        self._reached.add(node_id)

    def problems(self) -> list[Problem]:
        return [problem for node_id, problem in self._found if node_id not in self._reached]

    def revise(self, reason: str, remedy: Advice | str) -> tuple[str, Advice | str]:
        """Add the problems to the explanation of a node that does not serve."""
        if not (problems := self.problems()):
            return reason, remedy
        return (
            "; ".join([reason, *(problem.cause for problem in problems)]),
            f"{problems[0].remedy}; if the address is intended, as behind a proxy: {remedy or 'wait'}",
        )


def warning_text(problem: Problem) -> str:
    """One of the `address_problems` as a line of the log or of a configuration check."""
    return f"{problem.cause}; unless that is intended, as behind a proxy: {problem.remedy}"
