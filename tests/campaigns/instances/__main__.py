"""The command line of the campaign that __init__.py describes.

Usage: scripts/campaign instances --seeds 0..299 --jobs 2 [--plant FAULT]
"""

import argparse
import contextlib
import logging
import sys
from functools import partial

from tests.campaigns.instances.faults import FAULTS
from tests.campaigns.instances.scenario import simulate
from tests.campaigns.seeds import add_seeds_option, run_seeds
from tests.support.environment import isolate


def run(seed, fault):
    """Simulate one seed, with the named fault planted if there is one. Return the counts of its events."""
    with FAULTS[fault].planted() if fault else contextlib.nullcontext():
        return simulate(seed).counts


def main():
    parser = argparse.ArgumentParser(
        prog="scripts/campaign instances", description="Simulate three instances with one repository."
    )
    add_seeds_option(parser, "0..299")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    parser.add_argument("--plant", choices=FAULTS, help="with this fault, which some seeds must find")
    parser.add_argument("--log", action="store_true", help="print every step, and the nodes' logs")
    arguments = parser.parse_args()

    logging.basicConfig(level=logging.INFO if arguments.log else logging.CRITICAL, format="%(message)s")
    return run_seeds(partial(run, fault=arguments.plant), arguments.seeds, arguments.jobs)


if __name__ == "__main__":
    isolate()
    sys.exit(main())
