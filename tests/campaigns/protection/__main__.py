"""The command line of the campaign that __init__.py describes.

Usage: scripts/campaign sim-protection --seeds 0..1999 --jobs 2 [--encrypted] [--lasting]
"""

import argparse
import logging
import sys
import tempfile
from functools import partial

from tests.campaigns.protection import lasting
from tests.campaigns.protection.scenario import FAULTS, Scenario, new_key_file, simulate
from tests.campaigns.seeds import add_seeds_option, run_seeds
from tests.support.environment import isolate


def run(seed, key_file, faults, kind):
    """Simulate one seed with the scenario class `kind`, and return the counts of its events."""
    # Only the ordinary scenario gets these variations.
    variations = dict.fromkeys(("with_merges", "with_bandwidth", "with_mounts"), kind is Scenario)
    return simulate(seed, key_file, faults, kind, **variations).counts


def main():
    parser = argparse.ArgumentParser(
        prog="scripts/campaign sim-protection", description="Simulate protection."
    )
    add_seeds_option(parser, "0..1999")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    parser.add_argument("--encrypted", action="store_true", help="with an encrypted repository")
    parser.add_argument(
        "--lasting", action="store_true", help="with damage that stays, and restores of the past"
    )
    parser.add_argument(
        "--faults", nargs="+", choices=FAULTS + lasting.FAULTS, help="default: each seed chooses some"
    )
    parser.add_argument("--log", action="store_true", help="print the nodes' logs")
    arguments = parser.parse_args()

    scenario, faults = (lasting.Lasting, lasting.FAULTS) if arguments.lasting else (Scenario, FAULTS)
    if not set(arguments.faults or ()) <= set(faults):
        parser.error(
            f"{'with' if arguments.lasting else 'without'} --lasting, the faults are: {' '.join(faults)}"
        )

    logging.basicConfig(level=logging.INFO if arguments.log else logging.CRITICAL)
    with tempfile.TemporaryDirectory() as directory:
        key_file = new_key_file(directory) if arguments.encrypted else ""
        run_seed = partial(run, key_file=key_file, faults=arguments.faults, kind=scenario)
        return run_seeds(run_seed, arguments.seeds, arguments.jobs)


if __name__ == "__main__":
    isolate()
    sys.exit(main())
