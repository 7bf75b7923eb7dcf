"""The numbers in /metrics and stats, compared with the node's files."""

from __future__ import annotations

import urllib.request
from pathlib import Path

import pytest

from neumann.node.replica.metrics import Metrics
from neumann.node.status.gauges import node_gauges
from tests.support.cli import Server, run_admin
from tests.support.polling import wait_until

pytestmark = pytest.mark.integration

MINUTE_NS = 60_000_000_000


def metric(server: Server, name: str) -> float:
    with urllib.request.urlopen(f"{server.admin_url}/metrics", timeout=5) as response:
        [line] = [
            line for line in response.read().decode().splitlines() if line.startswith(f"neumann_{name} ")
        ]
    return float(line.split()[1])


def size(directory: Path, pattern: str) -> int:
    return sum(path.stat().st_size for path in directory.glob(pattern))


def test_sizes_match_the_disk_and_the_snapshot_survives_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bug: `store_bytes` was the uncompressed size, `wal_bytes` left out what is reserved, and the newest
    snapshot was of 1970 after every restart."""
    server = Server(tmp_path)
    environ = {"NEUMANN_ADMIN": server.admin_url}
    with server.running("--bootstrap"):
        for number in range(3):
            assert run_admin(("put", "t", f"k{number}", f'"{"x" * 100_000}"'), environ, monkeypatch).code == 0
        snapshot = run_admin(("snapshot", "--format", "json"), environ, monkeypatch).json
        wal, store = server.data / "raft/wal", server.data / "store"
        for _ in range(2):
            assert metric(server, "store_bytes") == size(store, "*.table") < 100_000
            wait_until(
                lambda: metric(server, "wal_bytes") == size(wal, "*.wal")
            )  # its first entry is being written
            assert size(wal, "*.wal") > 300_000
            stats = run_admin(("stats", "--format", "json"), environ, monkeypatch).json
            assert (stats["store_bytes"], stats["wal_bytes"]) == (size(store, "*.table"), size(wal, "*.wal"))
            before = metric(server, "snapshot_last_success_timestamp_seconds")
            assert metric(server, "snapshot_last_index") == snapshot["index"]
            server.stop()
            server.start()
        after = metric(server, "snapshot_last_success_timestamp_seconds")
        assert abs(after - before) < 60


def test_a_conflict_of_timelines_ends() -> None:
    """Bug: after one message from an old timeline the gauge stayed at 1 until the process ended."""
    metrics = Metrics()
    assert node_gauges(metrics, True, "", 5)["timeline_conflict"] == 0
    metrics.reject_peer("storage", 5)
    assert node_gauges(metrics, True, "", 6)["timeline_conflict"] == 0
    metrics.reject_peer("timeline", 5)
    assert node_gauges(metrics, True, "", 4 + MINUTE_NS)["timeline_conflict"] == 1
    assert node_gauges(metrics, True, "", 5 + MINUTE_NS)["timeline_conflict"] == 0
    assert metrics.rejected_peers == {"storage": 1, "timeline": 1}
