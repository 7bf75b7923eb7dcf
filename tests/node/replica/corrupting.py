"""Corrupts the files of a running node, and waits for its scrub."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from neumann.env.disk import RealDisk
from neumann.format import frame, names, special
from neumann.format.special import Marker
from neumann.node.node import Node
from neumann.storage.wal.verify import verify_segment
from tests.support.nodes import Running, leads, write_rows
from tests.support.polling import until

ROWS = 300


async def scrubbed(node: Node) -> dict[str, Any]:
    """The findings of one pass over all files."""
    node.scrub(begin=True)
    await until(lambda: not node.scrub()["running"], "the scrub has ended")
    return node.scrub()


def tables(root: Path, node_id: str) -> list[Path]:
    return sorted(p for p in (root / node_id / "store").iterdir() if names.parse_table(p.name))


def write_stale(path: Path) -> None:
    """Write what a former leader may still have under the name of a committed segment: another one, sealed by
    a marker that was never committed."""
    data, seal = path.read_bytes(), verify_segment(RealDisk(), str(path)).headers[-1]
    kind, body = special.encode(Marker(seal=True, name="never"))
    own = frame.encode(kind, seal.first_index, seal.term, seal.time_ns + 1, seal.parent, [body])
    path.write_bytes(data[: -seal.frame_bytes] + own.data)
    assert verify_segment(RealDisk(), str(path)).sealed


async def with_a_snapshot(running: list[Running]) -> Running:
    """Write rows, wait until all nodes have a snapshot of them, and return a follower."""
    leading = next(one.node for one in running if leads(one.node))
    await write_rows(leading, range(ROWS), {"text": "x" * 50})
    made = await leading.snapshot()
    for one in running:
        await until(
            lambda one=one: (
                one.node.replica is not None and one.node.replica.snapshots.newest[0] >= made["index"]
            ),
            "the snapshot is everywhere",
        )
    return next(one for one in running if not leads(one.node))
