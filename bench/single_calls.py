"""The CPU time of a `cancel`, of a command that sends one request, and of an uncached `get`.

Each release runs harness/timed_calls.py in a process of its own. The peer is the one that --against names.

Figures, each a median:
    cancel_N_ms       `cancel` of a job anywhere among N scheduled ones, in an in-process store
    cancel_gone_N_ms  the same for a job that no longer exists, as after it has run
    command_NAME_ms   the process of `neumann-admin NAME`, which reads the only row of a running server
    get_sync_us       a `get` of one of 20,000 orders in table files, in an in-process store with 256 KiB of
                      cache; the operating system has the files in memory
    get_async_us      the same with `await`

`_MEANINGS` describes the ratios. For all of them, lower is better.
"""

from bench.harness.baseline import install, run_module
from bench.harness.measured import Measured, print_round
from bench.harness.stage import OURS, THEIRS, Stage
from tests.support.releases import ROOT

_MEANINGS = {
    "cancel_growth_ratio": "a cancel among 5,000 scheduled jobs over one among 50",
    "get_async_ratio": "an uncached async get over a sync one",
    "command_query_ratio": "the command query over that of the last release",
    "command_export_ratio": "the command export over that of the last release",
}


def measure(stage: Stage) -> Measured:
    """Measure each release in each round. The releases take turns going first.

    `stage` has the options of the run. Figures are grouped by side: OURS is neumann, THEIRS the peer.
    """
    releases = {OURS: ROOT} if OURS in stage.sides else {}
    if stage.against and THEIRS in stage.sides:
        releases[THEIRS] = install(stage.root, stage.against).directory

    rounds = []
    for number in range(1, stage.rounds + 1):
        sides = {}
        for side in sorted(releases, reverse=number % 2 == 0):
            directory = stage.root / f"single_calls-{side}-{number}"
            figures = run_module(releases[side], "bench.harness.timed_calls", directory)
            figures["cancel_growth_ratio"] = figures["cancel_5000_ms"] / figures["cancel_50_ms"]
            figures["get_async_ratio"] = figures["get_async_us"] / figures["get_sync_us"]
            sides[side] = figures

        if len(sides) == 2:
            for name in ("command_query", "command_export"):
                sides[OURS][f"{name}_ratio"] = sides[OURS][f"{name}_ms"] / sides[THEIRS][f"{name}_ms"]
        rounds.append(sides)
        print_round("single_calls", number, stage.rounds, sides)
    return Measured.of_ratios("single_calls", _MEANINGS, rounds, stage.against or "")
