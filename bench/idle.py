"""CPU time of a node that has nothing to do, beside etcd, and of a quiet store with 30,000 segments."""

from __future__ import annotations

import time

from bench.harness import quiet_store
from bench.harness.compare import both_sides
from bench.harness.etcd import Etcd
from bench.harness.measured import Measured, Round, tell
from bench.harness.stage import OURS, THEIRS, Stage

_NODES = 3
_SETTLE_S = 2.0
_FIGURE = "ms_a_second"


def measure(stage: Stage) -> Measured:
    rounds: list[Round] = []
    with both_sides(stage, "idle") as sides:
        time.sleep(_SETTLE_S)
        for number in range(1, stage.rounds + 1):
            before = {which: side.cpu_seconds() for which, side in sides.items()}
            began_s = time.monotonic()
            time.sleep(stage.seconds)
            waited_s = time.monotonic() - began_s
            rounds.append(
                {
                    which: {_FIGURE: (side.cpu_seconds() - before[which]) / _NODES / waited_s * 1000}
                    for which, side in sides.items()
                }
            )
            tell("idle", number, stage.rounds, rounds[-1])
    segments = quiet_store.QUICK_SEGMENTS if stage.quick else quiet_store.SEGMENTS
    if OURS in stage.sides:
        rounds.append({OURS: quiet_store.measure(stage, segments)})
    return Measured(
        "idle",
        "CPU time of an idle etcd over ours",
        tuple(rounds),
        lambda one: one[THEIRS][_FIGURE] / one[OURS][_FIGURE],
        Etcd.name,
        tuple(
            (cost, f"the CPU time in a new store, with {segments:,} segments: {meaning}")
            for cost, meaning in quiet_store.COSTS.items()
        ),
    )
