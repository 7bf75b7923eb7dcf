"""The command line of the simulation of transactions, queues and locks. It exits with 1 if any seed fails.

Usage: scripts/campaign sim-transactions --seeds 0..299
"""

import argparse
import sys
import time

from tests.campaigns.seeds import add_seeds_option
from tests.campaigns.sim.campaign import Outcome, Summary
from tests.campaigns.transactions import lock_scenario, queue_scenario, scenario
from tests.support.environment import isolate

SCENARIOS = {"transactions": scenario.run, "queues": queue_scenario.run, "locks": lock_scenario.run}


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="scripts/campaign sim-transactions",
        description="Simulate transactions, queues, locks and counters.",
    )
    add_seeds_option(parser, "0..299")
    parser.add_argument("--trace", action="store_true", help="print the whole trace of each seed")
    parser.add_argument("--only", choices=SCENARIOS, help="run one of the scenarios")
    arguments = parser.parse_args()

    names = [arguments.only] if arguments.only else SCENARIOS
    failures = sum(run_scenario(name, arguments.seeds, arguments.trace) for name in names)
    return min(failures, 1)


def run_scenario(name: str, seeds: range, keep_trace: bool) -> int:
    """Run one scenario, and return how many seeds have failed."""
    summary = Summary()
    for seed in seeds:
        began_s = time.process_time()
        report = None  # stays None if the seed fails
        try:
            report = SCENARIOS[name](seed, keep_trace=keep_trace)
        except Exception as error:
            print(f"FAILED seed {seed}: {error!r}", *getattr(error, "__notes__", ()), sep="\n", flush=True)
        summary.add(Outcome(seed, report, "", time.process_time() - began_s))

    print(f"{name}: {summary}", flush=True)
    return len(summary.failed)


if __name__ == "__main__":
    isolate()
    sys.exit(main())
