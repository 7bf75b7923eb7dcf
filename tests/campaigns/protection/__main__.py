"""scripts/campaign sim-protection --seeds 0..1999 --jobs 2 [--encrypted] [--lasting]"""

import argparse
import logging
import sys
import tempfile
import traceback
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from tests.campaigns.protection import lasting
from tests.campaigns.protection.scenario import FAULTS, Scenario, new_key_file, simulate
from tests.support.environment import isolate


def run(seed, key_file, faults, kind):
    variations = dict.fromkeys(("with_merges", "with_bandwidth", "with_mounts"), kind is Scenario)
    try:
        return simulate(seed, key_file, faults, kind, **variations).counts, ""
    except Exception:
        return Counter(), traceback.format_exc(limit=-3)


def main():
    parser = argparse.ArgumentParser(
        prog="scripts/campaign sim-protection", description="Simulate protection."
    )
    parser.add_argument("--seeds", default="0..1999", metavar="FIRST[..LAST]")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    parser.add_argument("--encrypted", action="store_true", help="with an encrypted repository")
    parser.add_argument(
        "--lasting", action="store_true", help="with damage that stays, and restores of the past"
    )
    parser.add_argument(
        "--faults", nargs="+", choices=FAULTS + lasting.FAULTS, help="default: each seed chooses some"
    )
    parser.add_argument("--log", action="store_true", help="print the nodes' logs")
    given = parser.parse_args()
    scenario, faults = (lasting.Lasting, lasting.FAULTS) if given.lasting else (Scenario, FAULTS)
    if not set(given.faults or ()) <= set(faults):
        parser.error(
            f"{'with' if given.lasting else 'without'} --lasting, the faults are: {' '.join(faults)}"
        )
    logging.basicConfig(level=logging.INFO if given.log else logging.CRITICAL)
    first, _, last = given.seeds.partition("..")
    seeds, total, failed = range(int(first), int(last or first) + 1), Counter(), []
    with tempfile.TemporaryDirectory() as directory, ProcessPoolExecutor(given.jobs) as pool:
        key_file = new_key_file(directory) if given.encrypted else ""
        one = partial(run, key_file=key_file, faults=given.faults, kind=scenario)
        for seed, (counts, failure) in zip(seeds, pool.map(one, seeds), strict=True):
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
