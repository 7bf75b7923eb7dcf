"""Destroys all disks of a protected cluster at random times, and brings it back with one command.

    scripts/campaign losses --losses 10 --place directory store --event steady kill transfer rolling outage

Prints each loss, and the worst of each event. Exits 1 if the oldest lost write was acknowledged more than 1 s
before the loss in steady state, or more than 3 s after an event, not counting time without a leader.
"""

from __future__ import annotations

import argparse
import itertools
import sys
import tempfile
from pathlib import Path
from random import Random

from tests.campaigns.losses.scenario import EVENTS, PLACES, Disasters, Loss, place
from tests.support.cluster import Cluster
from tests.support.environment import environment, isolate

STEADY_S_MAX, DISTURBED_S_MAX = 1.0, 3.0


def main() -> int:
    """The command line."""
    parser = argparse.ArgumentParser(prog="scripts/campaign losses", description=__doc__)
    parser.add_argument("--losses", type=int, default=10, metavar="N", help="for each place and event (10)")
    parser.add_argument("--place", nargs="+", choices=PLACES, default=["directory", "store"])
    parser.add_argument("--event", nargs="+", choices=EVENTS, default=[*EVENTS])
    parser.add_argument("--seed", type=int, default=1, metavar="S", help="decides the times (1)")
    given = parser.parse_args()
    is_exceeded = False
    for kind, event in itertools.product(given.place, given.event):
        losses = run(kind, event, given.losses, given.seed)
        written, lost = sum(one.acknowledged for one in losses), sum(one.lost for one in losses)
        lost_s = max(one.lost_s - one.leaderless_s for one in losses)
        back_s = max(one.back_s for one in losses)
        print(
            f"{kind}, {event}: {len(losses)} losses; {lost} of {written} acknowledged writes lost, those of "
            f"the last {lost_s:.2f} s at most; served again after {back_s:.1f} s at most"
        )
        is_exceeded |= lost_s > (STEADY_S_MAX if event == "steady" else DISTURBED_S_MAX)
    return int(is_exceeded)


def run(kind: str, event: str, count: int, seed: int) -> list[Loss]:
    """So many losses of one cluster."""
    random, losses = Random(f"{seed} {event}"), list[Loss]()
    with tempfile.TemporaryDirectory() as name, place(kind, Path(name) / "there") as there:
        sections = {"backup": {"protect": there.location}}
        with environment(there.environ), Cluster(Path(name) / "cluster", sections=sections) as cluster:
            cluster.start("--bootstrap")
            disasters = Disasters(cluster, there)
            for number in range(1, count + 1):
                losses.append(disasters.strike(random, event, EVENTS[event]))
                print(f"  {kind}, {event} {number}: {losses[-1]}", flush=True)
    return losses


if __name__ == "__main__":
    isolate()
    sys.exit(main())
