"""What a person does with a line of advice. neumann/node/discovery/quorum_loss.py has the grammar.

The person knows no more than the line says, and whether its conditions are true.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import NamedTuple

_CONDITION = re.compile(r"((?:if|to|while) [^:;]*): ")
_ON_NODES = re.compile(r"(.*) on (n[0-9](?:, n[0-9])*)")
_NAMES = re.compile(r"n[0-9](, n[0-9])*")
_ADDRESSES = re.compile(r"(n[0-9]) at ([^ ,]+)")
_REMARK = re.compile(r", which .*")


class Step(NamedTuple):
    """`action` is "type" and `words` are the command, or it is "start" or "stop" for servers, and `words` are
    the addresses at which the others dial them, if the line says so."""

    action: str
    nodes: tuple[str, ...]
    words: str = ""


def steps(line: str, here: str, holds: Callable[[str], bool]) -> Iterator[Step]:
    """The steps of a line that the node `here` has said. `holds` decides a condition when it is reached. If
    it does not hold, the person goes on behind the next condition."""
    is_wanted = True
    for piece in filter(None, line.split("; ")):
        part = piece
        while (condition := _CONDITION.match(part)) is not None:
            is_wanted = holds(condition[1])
            part = part[condition.end() :]
        if is_wanted and (step := _step(_REMARK.sub("", part), here)) is not None:
            yield step


def _step(part: str, here: str) -> Step | None:
    on_nodes = _ON_NODES.fullmatch(part)
    words, nodes = (on_nodes[1], tuple(on_nodes[2].split(", "))) if on_nodes else (part, (here,))
    action, _, rest = words.partition(" ")
    if action == "neumann-admin":
        return Step("type", nodes, rest)
    if action == "start" and (addresses := _ADDRESSES.findall(part)):
        return Step(
            action, tuple(name for name, _ in addresses), " ".join(address for _, address in addresses)
        )
    if action in ("start", "stop") and _NAMES.fullmatch(rest):
        return Step(action, tuple(rest.split(", ")))
    return None
