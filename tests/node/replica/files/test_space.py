"""Writes are refused while no majority of the voters has room, and go on by themselves."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest

from neumann.errors import DiskFull
from neumann.node.node import Node
from neumann.node.status.verdict import verdict
from tests.support.nodes import cluster, leads, put, write_rows
from tests.support.polling import until

pytestmark = pytest.mark.integration


def _say(node: Node, free_bytes: int | None) -> None:
    """Make the node report so much free space to its peers; None: what it really has."""
    replica = node.replica
    assert replica is not None
    real = type(replica).status

    def reported() -> object:
        status = real(replica)
        return status if free_bytes is None else status._replace(free_bytes=free_bytes)

    replica.status = reported  # type: ignore[assignment]


async def test_writes_wait_for_space_on_a_majority(tmp_path: Path) -> None:
    async with cluster(tmp_path) as running:
        leading = next(one.node for one in running if leads(one.node))
        first, second = (one.node for one in running if one.node is not leading)
        replica = leading.replica
        assert replica is not None
        object.__setattr__(replica.config.store, "disk_free_bytes_min", 1000)
        _say(first, 999)
        await until(lambda: replica.peers.states[first.config.node.id].status.free_bytes == 999, "it is told")
        await write_rows(leading, range(5))
        status = verdict(replica, None)
        word, why = status.verdict, status.reason
        assert word == "DEGRADED"
        assert f"too little disk space on {first.config.node.id}" in why
        assert "tolerates the loss of 0 of 3 nodes" in why, (
            "it said SAFE, and the next loss stopped all writes"
        )
        _say(second, 10)
        await until(lambda: replica.write_gate() is not None, "two of three are full")
        with pytest.raises(DiskFull, match=r"no majority .* \(10 bytes free\)") as refused:
            await leading.write(put("x"))
        assert "resume automatically" in refused.value.remedy
        assert leading.gauges()["disk_full"] == 1
        _say(second, None)
        await until(lambda: replica.write_gate() is None, "there is room again")
        await leading.write(put("x"))
        assert leading.gauges()["disk_full"] == 0


async def test_a_voter_that_takes_nothing_is_none_to_count_on(tmp_path: Path) -> None:
    """Its log has no room, and it goes on to answer: the cluster was called SAFE."""
    async with cluster(tmp_path) as running:
        leading = next(one.node for one in running if leads(one.node))
        follower = next(one.node for one in running if one.node is not leading)
        replica = leading.replica
        assert replica is not None
        assert follower.replica is not None
        await until(lambda: verdict(replica, None).verdict == "SAFE", "all is well")
        room = threading.Event()
        follower.replica.io_threads.wal.submit(room.wait, lambda *_: None)
        try:
            await write_rows(leading, range(5))
            await until(lambda: "cannot keep up" in verdict(replica, None).reason, "it is missed")
            assert "tolerates the loss of 0 of 3 nodes" in verdict(replica, None).reason
        finally:
            room.set()
        await until(lambda: verdict(replica, None).verdict == "SAFE", "it has caught up")
