"""The numbers in /metrics and `neumann-admin stats` agree with the node's files and its recent events."""

import urllib.request
from pathlib import Path

import pytest

from neumann.node.replica.metrics import Metrics
from neumann.node.status.gauges import node_gauges
from tests.support.cli import Server, run_admin
from tests.support.polling import wait_until

pytestmark = pytest.mark.integration

MINUTE_NS = 60_000_000_000
VALUE_BYTES = 100_000


def metric(server: Server, name: str) -> float:
    """Return the current value of the metric `neumann_<name>`."""
    with urllib.request.urlopen(f"{server.admin_url}/metrics", timeout=5) as response:
        lines = response.read().decode().splitlines()
    [line] = [line for line in lines if line.startswith(f"neumann_{name} ")]
    return float(line.split()[1])


def bytes_of(directory: Path, pattern: str) -> int:
    return sum(path.stat().st_size for path in directory.glob(pattern))


@pytest.mark.release("procedures")
def test_sizes_match_the_disk_and_the_snapshot_survives_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bug: `store_bytes` was the uncompressed size, `wal_bytes` left out what is reserved, and the newest
    snapshot was of 1970 after every restart."""
    server = Server(tmp_path)
    environ = {"NEUMANN_ADMIN": server.admin_url}
    with server.running("--bootstrap"):
        value = f'"{"x" * VALUE_BYTES}"'  # It compresses well in a table file.
        for number in range(3):
            assert run_admin(("put", "t", f"k{number}", value), environ, monkeypatch).code == 0
        snapshot = run_admin(("snapshot", "--format", "json"), environ, monkeypatch).json
        wal = server.data / "raft/wal"
        store = server.data / "store"

        def check_the_numbers() -> None:
            assert metric(server, "store_bytes") == bytes_of(store, "*.table")
            assert bytes_of(store, "*.table") < VALUE_BYTES

            # The node may still be writing its first entry.
            wait_until(lambda: metric(server, "wal_bytes") == bytes_of(wal, "*.wal"))
            assert bytes_of(wal, "*.wal") > 3 * VALUE_BYTES

            stats = run_admin(("stats", "--format", "json"), environ, monkeypatch).json
            assert stats["store_bytes"] == bytes_of(store, "*.table")
            assert stats["wal_bytes"] == bytes_of(wal, "*.wal")
            assert metric(server, "snapshot_last_index") == snapshot["index"]

        check_the_numbers()
        snapshot_time_before = metric(server, "snapshot_last_success_timestamp_seconds")

        server.stop()
        server.start()

        check_the_numbers()
        snapshot_time_after = metric(server, "snapshot_last_success_timestamp_seconds")
        assert abs(snapshot_time_after - snapshot_time_before) < 60


def test_a_conflict_of_timelines_ends() -> None:
    """Bug: after one message from an old timeline the gauge stayed at 1 until the process ended."""
    metrics = Metrics()
    rejected_ns = 5

    def conflict_gauge(now_ns: int) -> object:
        return node_gauges(metrics, serves=True, reason="", now_ns=now_ns)["timeline_conflict"]

    assert conflict_gauge(rejected_ns) == 0

    # A rejection for another reason does not count.
    metrics.reject_peer("storage", rejected_ns)
    assert conflict_gauge(rejected_ns + 1) == 0

    # One for the timeline counts for exactly a minute.
    metrics.reject_peer("timeline", rejected_ns)
    assert conflict_gauge(rejected_ns + MINUTE_NS - 1) == 1
    assert conflict_gauge(rejected_ns + MINUTE_NS) == 0
    assert metrics.rejected_peers == {"storage": 1, "timeline": 1}
