"""scripts/campaign instances --seeds 0..299 --jobs 2 [--plant FAULT]"""

import argparse
import contextlib
import logging
import sys
import traceback
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from tests.campaigns.instances.faults import FAULTS
from tests.campaigns.instances.scenario import simulate
from tests.support.environment import isolate


def run(seed, fault):
    with FAULTS[fault].planted() if fault else contextlib.nullcontext():
        try:
            return simulate(seed).counts, ""
        except Exception:
            return Counter(), traceback.format_exc(limit=-4)


def main():
    parser = argparse.ArgumentParser(
        prog="scripts/campaign instances", description="Simulate three instances with one repository."
    )
    parser.add_argument("--seeds", default="0..299", metavar="FIRST[..LAST]")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    parser.add_argument("--plant", choices=FAULTS, help="with this fault, which some seeds must find")
    parser.add_argument("--log", action="store_true", help="print every step, and the nodes' logs")
    given = parser.parse_args()
    logging.basicConfig(level=logging.INFO if given.log else logging.CRITICAL, format="%(message)s")
    first, _, last = given.seeds.partition("..")
    seeds = range(int(first), int(last or first) + 1)
    total = Counter()
    failed = []
    with ProcessPoolExecutor(given.jobs) as pool:
        results = pool.map(partial(run, fault=given.plant), seeds)
        for seed, (counts, failure) in zip(seeds, results, strict=True):
            total += counts
            if failure:
                failed.append(seed)
                print(failure, flush=True)
    print(f"{len(seeds) - len(failed)} seeds passed, {len(failed)} failed {failed or ''}")
    print(", ".join(f"{count:,} {kind}" for kind, count in sorted(total.items())))
    return int(bool(failed))


if __name__ == "__main__":
    isolate()
    sys.exit(main())
