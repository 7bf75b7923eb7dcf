"""Implements `Store.compact`, which requests a full merge of the table files."""

from __future__ import annotations

from dataclasses import fields

from neumann.client.arguments import seconds
from neumann.client.transport import Transport
from neumann.errors import BadInput, Forbidden, RefusedByState
from neumann.format.compact_result import CompactResult

_TIMEOUT_S_MAX = 7 * 86_400.0
"""The longest timeout that the node accepts."""
_RESPONSE_S = 10.0
"""The client waits this much longer than the node, so that the node can report its own timeout."""


async def compact(transport: Transport, upgrade: bool, timeout_s: float) -> CompactResult:
    if not isinstance(upgrade, bool):  # An upgrade is final, so "no" must not count as true.
        raise BadInput(f"upgrade must be True or False, not {upgrade!r:.80}")
    timeout_s = min(seconds("timeout_s", timeout_s), _TIMEOUT_S_MAX)

    inputs = {"upgrade": upgrade, "timeout_s": timeout_s}
    try:
        reply = await transport.request("op.compact", (inputs,), timeout_s + _RESPONSE_S)
    except (BadInput, Forbidden) as error:
        # An earlier release denies an unknown method to every role. Only an error that names the role
        # `operate` means that a permission is missing.
        if isinstance(error, Forbidden) and error.detail.get("role") == "operate":
            raise
        raise RefusedByState(
            f"a node is too old for compact: {error.message}",
            remedy="upgrade every node to release 0.8.0 or later",
        ) from error

    return CompactResult(*(reply[field.name] for field in fields(CompactResult)))
