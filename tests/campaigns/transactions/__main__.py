"""scripts/campaign sim-transactions --seeds 0..299"""

from __future__ import annotations

import argparse
import sys
import time

from tests.campaigns.sim.campaign import Outcome, Summary
from tests.campaigns.transactions import scenario


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="scripts/campaign sim-transactions", description="Simulate transactions, queues and counters."
    )
    parser.add_argument("--seeds", default="0..299", help="FROM..TO, or one number (default 0..299)")
    parser.add_argument("--trace", action="store_true", help="print the whole trace of each seed")
    arguments = parser.parse_args()
    first, _, last = arguments.seeds.partition("..")
    summary = Summary()
    for seed in range(int(first), int(last or first) + 1):
        began_s, report = time.process_time(), None
        try:
            report = scenario.run(seed, keep_trace=arguments.trace)
        except Exception as error:
            print(f"FAILED seed {seed}: {error!r}", *getattr(error, "__notes__", ()), sep="\n", flush=True)
        summary.add(Outcome(seed, report, "", time.process_time() - began_s))
    print(summary)
    return min(len(summary.failed), 1)


if __name__ == "__main__":
    sys.exit(main())
