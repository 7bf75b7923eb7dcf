"""Function calls for a put where one client waits for each: a busy machine adds only those of timers."""

from __future__ import annotations

import socket
import statistics
import sys
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

from bench.harness import counting
from bench.harness.measured import Measured, Round, tell
from bench.harness.neumann import Neumann
from bench.harness.stage import OURS, Stage
from neumann.format import command, rpc

_PUTS, _WARMUP_PUTS = 300, 50


def measure(stage: Stage) -> Measured:
    rounds: list[Round] = []
    with Counted(stage, stage.root / "put_calls") as cluster:
        for number in range(1, stage.rounds + 1):
            leader, follower = cluster.calls_a_put()
            rounds.append({OURS: {"leader_calls": leader, "follower_calls": follower}})
            tell("put_calls", number, stage.rounds, rounds[-1])
    return Measured("put_calls", "", tuple(rounds), lambda one: one[OURS]["no peer"])


class Counted(Neumann):
    """Three nodes that count their calls."""

    def __init__(self, stage: Stage, root: Path) -> None:
        super().__init__(stage, root)
        self._root = root

    def _launcher(self, node_id: str) -> Sequence[str | Path]:
        return (sys.executable, "-P", Path(counting.__file__), self._file(node_id))

    def _file(self, node_id: str) -> Path:
        return self._root / f"{node_id}.calls"

    def calls_a_put(self) -> tuple[float, float]:
        """(the leader's, a follower's): from one response to the next. For the leader it is the first decile,
        because on a busy machine heartbeats fall into most puts. A follower's work is not aligned with the
        responses, so it gets the most frequent count: that of one whole put, without a timer."""
        leader = self.leader()
        host, _, port = self.address(leader).rpartition(":")
        nodes = [leader, *(node_id for node_id in self.node_ids if node_id != leader)]
        seen = []
        with socket.create_connection((host, int(port))) as connection:
            unpacker = rpc.new_unpacker()
            for number in range(_WARMUP_PUTS + _PUTS):
                put = command.encode_put("calls", f"key-{number % 10}", rpc.pack(b"v" * 100))
                connection.sendall(rpc.pack((rpc.REQUEST, number, "write", (put,))))
                unpacker.feed(connection.recv(65536))
                _, _, error, _ = unpacker.unpack()
                assert error is None, error
                seen.append([counting.read(self._file(node_id)) for node_id in nodes])
        seen = seen[_WARMUP_PUTS:]
        own, *others = ([after[n] - before[n] for before, after in pairwise(seen)] for n in range(len(nodes)))
        follower = statistics.mode(calls for one in others for calls in one if calls)
        return statistics.quantiles(own, n=10)[0], follower
