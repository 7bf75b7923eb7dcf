"""The command line of the campaign that __init__.py describes.

Usage: scripts/campaign harmless --seeds 0..299 --jobs 2
"""

import argparse
import logging
import sys

from tests.campaigns.harmless.scenario import simulate
from tests.campaigns.seeds import add_seeds_option, run_seeds
from tests.support.environment import isolate


def run(seed):
    """Simulate one seed, and return the counts of its events."""
    return simulate(seed).counts


def main():
    parser = argparse.ArgumentParser(
        prog="scripts/campaign harmless", description="Simulate a single store that meets harmless events."
    )
    add_seeds_option(parser, "0..299")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    parser.add_argument("--log", action="store_true", help="print every step, and the nodes' logs")
    arguments = parser.parse_args()

    logging.basicConfig(level=logging.INFO if arguments.log else logging.CRITICAL, format="%(message)s")
    return run_seeds(run, arguments.seeds, arguments.jobs)


if __name__ == "__main__":
    isolate()
    sys.exit(main())
