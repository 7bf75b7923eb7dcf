"""Decides how long a backup pauses after each read from a node, to leave room for the node's clients.

The node calculates the pause, and sends it with the bytes. It depends on what the read has cost the node, and
on the node's *load*: the share of recent time during which a client has waited for it (node/replica/load.py).
Time on the link costs the node nothing, so it does not count. Each reply stands alone, because a load
balancer may send the next read to another node.
"""

import math

LIGHT_LOAD = 0.25
"""Up to this load, a backup does not pause. That is about 100 small writes a second on a fast disk."""
PAUSE_MS_MAX = 1000
_PAUSE_FACTOR = 4
"""At full load, a backup gets a fifth of the node's time."""
_SEND_MS_PER_BYTE = 5 / 1024**2
"""An estimate of the time for sending. The node cannot measure that apart from its waits for the link."""


def pause_ms(load: float, size_bytes: int, read_ns: int) -> int:
    """Return the pause after `size_bytes`, which the node has read from its disk in `read_ns`.

    It grows from nothing at LIGHT_LOAD to _PAUSE_FACTOR times the cost of the read at a load of 1.
    """
    excess = max(0.0, load - LIGHT_LOAD) / (1 - LIGHT_LOAD)
    cost_ms = read_ns / 1e6 + size_bytes * _SEND_MS_PER_BYTE
    return min(PAUSE_MS_MAX, math.ceil(_PAUSE_FACTOR * excess * cost_ms))
