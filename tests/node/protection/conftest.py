"""The fixture that makes long idle times cheap in a simulated cluster (simulated.py)."""

import pytest

from neumann.config import RaftConfig
from neumann.node.protection import stream
from neumann.node.replica import core_setup
from tests.node.protection.simulated import SimulatedCluster


@pytest.fixture
def slow_timers(monkeypatch):
    """Let idle nodes wake up a quarter as often, for tests that wait minutes for the leader's probes.

    Raft's ticks and the polls of the upload loop would take most of their CPU time. The intervals of probes,
    backups and checks stay as they are.
    """
    slowdown = 4
    raft_config = RaftConfig(heartbeat_ms=200 * slowdown, election_timeout_ms=800 * slowdown)
    monkeypatch.setattr(SimulatedCluster, "raft_config", raft_config)
    monkeypatch.setattr(core_setup, "_TICK_MS_MAX", core_setup._TICK_MS_MAX * slowdown)
    monkeypatch.setattr(stream, "_STEP_S", stream._STEP_S * slowdown)
