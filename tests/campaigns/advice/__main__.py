"""scripts/campaign advice: see tests/campaigns/advice/__init__.py.

scripts/campaign advice --dead-ends 3000 --seed 1    # simulated
scripts/campaign advice --real 40                    # real servers on loopback
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from tests.campaigns.advice.fenced import Fenced, RealFenced
from tests.campaigns.advice.real import RealDeadEnd
from tests.campaigns.advice.simulated import DeadEnd, Outcome
from tests.campaigns.advice.stray import RealStray, Stray
from tests.support.environment import isolate

SERVE_SHARE_MIN = 0.95
SCENE_EVERY = 8
SCENES = {0: (Stray, RealStray), 4: (Fenced, RealFenced)}
"""The special scenes, by the remainder of the seed."""
FAULTS = "rows lost without notice", "remedies refused", "misleading remedies", "quorums lost to rejoin"


def _run(seed: int, *, is_real: bool) -> Outcome:
    simulated, real = SCENES.get(seed % SCENE_EVERY, (DeadEnd, RealDeadEnd))
    if not is_real:
        return simulated(seed).run()
    with tempfile.TemporaryDirectory(prefix="neumann-advice-") as root:
        return real(seed, Path(root)).run()


def main() -> int:
    """Run dead ends; Ctrl-C ends it earlier. Exits 1 if rows went without notice, a remedy was refused or
    misleading, a `rejoin` cost the quorum, or too few ended well."""
    parser = argparse.ArgumentParser(prog="scripts/campaign advice", description="Follow the advice.")
    parser.add_argument("--dead-ends", type=int, default=200, metavar="N", help="simulated ones")
    parser.add_argument("--real", type=int, default=0, metavar="N", help="real ones in their place")
    parser.add_argument("--seed", type=int, default=1, metavar="S", help="the first one")
    parser.add_argument("--story", action="store_true", help="print all that was said and typed")
    arguments = parser.parse_args()
    counts: Counter[str] = Counter()
    began_s = time.monotonic()
    for seed in range(arguments.seed, arguments.seed + (arguments.real or arguments.dead_ends)):
        try:
            outcome = _run(seed, is_real=bool(arguments.real))
        except KeyboardInterrupt:
            break
        counts["dead ends"] += 1
        counts["serve"] += outcome.serves
        counts["remedies refused"] += len(outcome.refused)
        counts["rows lost without notice"] += outcome.missing
        counts["misleading remedies"] += len(outcome.misleading)
        counts["rows given up"] += outcome.given_up
        counts["quorums lost to rejoin"] += outcome.lost_quorum
        if arguments.story or not outcome.is_good:
            sys.stdout.write(f"--- seed {seed}: {outcome._replace(story='')}\n{outcome.story}\n")
    summary = ", ".join(f"{count} {what}" for what, count in counts.items())
    sys.stdout.write(f"{summary}, in {time.monotonic() - began_s:.0f} s\n")
    is_wrong = any(counts[fault] for fault in FAULTS)
    return int(is_wrong or counts["serve"] < SERVE_SHARE_MIN * counts["dead ends"])


if __name__ == "__main__":
    isolate()
    sys.exit(main())
