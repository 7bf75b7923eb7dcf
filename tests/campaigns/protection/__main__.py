"""scripts/campaign sim-protection --seeds 0..1999 --jobs 2 [--encrypted]"""

import argparse
import logging
import sys
import tempfile
import traceback
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from tests.campaigns.protection.scenario import FAULTS, new_key_file, simulate


def run(seed, key_file, faults):
    try:
        return simulate(seed, key_file, faults).counts, ""
    except Exception:
        return Counter(), traceback.format_exc(limit=-3)


def main():
    parser = argparse.ArgumentParser(
        prog="scripts/campaign sim-protection", description="Simulate protection."
    )
    parser.add_argument("--seeds", default="0..1999", metavar="FIRST[..LAST]")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    parser.add_argument("--encrypted", action="store_true", help="with an encrypted repository")
    parser.add_argument("--faults", nargs="+", choices=FAULTS, help="default: each seed chooses some")
    parser.add_argument("--log", action="store_true", help="print the nodes' logs")
    given = parser.parse_args()
    logging.basicConfig(level=logging.INFO if given.log else logging.CRITICAL)
    first, _, last = given.seeds.partition("..")
    seeds, total, failed = range(int(first), int(last or first) + 1), Counter(), []
    with tempfile.TemporaryDirectory() as directory, ProcessPoolExecutor(given.jobs) as pool:
        one = partial(run, key_file=new_key_file(directory) if given.encrypted else "", faults=given.faults)
        for seed, (counts, failure) in zip(seeds, pool.map(one, seeds), strict=True):
            total += counts
            if failure:
                failed.append(seed)
                print(failure, flush=True)
    print(f"{len(seeds) - len(failed)} seeds passed, {len(failed)} failed {failed or ''}")
    print(", ".join(f"{count:,} {kind}" for kind, count in sorted(total.items())))
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
