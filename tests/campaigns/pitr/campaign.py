"""Point-in-time recovery against the truth, for any number of targets: scripts/campaign pitr, and a part of
it in the tests.

Each seed makes a family of clusters over one archive (branches.py). It plans random targets, restores them,
and compares every row, or the exit code of the refusal. A refused target must not have created anything.
Every limit that wal-list prints must be accepted, and one index beyond it must be exit code 3 (R14). A wrong
result names the seed that repeats it.

Each seed also restores a simulated cluster to times at which its clocks were wrong (wrong_clocks.py).
"""

from __future__ import annotations

import argparse
import asyncio
import json
import secrets
import shutil
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from neumann.backup.archive.sources import Source
from neumann.backup.archive.targets import Target, TargetKind, parse_target
from neumann.backup.restorable.survey import survey
from neumann.env.disk import RealDisk
from neumann.errors import NeumannError
from tests.backup.restore.branches import BEYOND, Branch, Branches
from tests.backup.restore.wrong_clocks import KINDS, WrongResult, run_clocks
from tests.support.environment import isolate
from tests.support.histories import make_env, rows_in
from tests.support.restores import RestoreOptions, plan_restore, restore

TARGETS_A_SEED = 20
DISK = RealDisk()


def run_seed(seed: int, base: str, targets: int = TARGETS_A_SEED) -> Counter[str]:
    """Test one family with `targets` targets. Returns the counts. WrongResult names the target."""
    counted: Counter[str] = Counter()
    family = Branches(DISK, base, seed)
    for number in range(family.random.randrange(5)):
        _fork(family, f"{base}/child-{number}", counted)
    if family.random.random() < 0.4 and family.retain():
        counted["retentions"] += 1
    for _ in range(targets):
        _check_target(family, *family.random_target(), counted)
    for branch in family.branches:
        _check_windows(family, branch, counted)
    return counted


def _restore(request: RestoreOptions) -> None:
    env = make_env(DISK)
    asyncio.run(restore(env, plan_restore(env, request)))


def _fork(family: Branches, root: str, counted: Counter[str]) -> None:
    parent, index = family.fork_point()
    _restore(family.request(Target(TargetKind.INDEX, f"index {index}", index=index), parent.name, root))
    rows = rows_in(DISK, root)
    _require(rows == parent.cluster.rows_at(index), f"index {index} on {parent.name}: other rows", counted)
    family.add_child(parent, index, root, rows)
    counted["restores"] += 1
    if family.random.random() < 0.4:
        family.continue_parent()
        counted["timelines that continue"] += 1
    if family.random.random() < 0.3:
        family.end()


def _check_target(family: Branches, target: Target, timeline: str, counted: Counter[str]) -> None:
    expected = family.expected(target, timeline)
    what = f"{target.text}{' exclusive' if target.exclusive else ''} on {timeline or 'any timeline'}"
    to = f"{family.base}/restored"
    counted["targets"] += 1
    try:
        _restore(family.request(target, timeline, to))
    except NeumannError as error:
        counted[f"exit {error.exit_code}"] += 1
        mismatch = f"{what}: exit {error.exit_code} ({error}), and {expected.exit_code} is right"
        _require(error.exit_code == expected.exit_code, mismatch, counted)
        _require(not Path(to).exists(), f"{what}: a refused restore left {to}", counted)
        return
    counted["reached"] += 1
    _require(expected.exit_code == 0, f"{what}: reached, and exit {expected.exit_code} is right", counted)
    _require(rows_in(DISK, to) == expected.rows, f"{what}: other rows than were there", counted)
    shutil.rmtree(to)


def _check_windows(family: Branches, branch: Branch, counted: Counter[str]) -> None:
    """R14: the next command accepts what is printed as possible."""
    windows = survey(DISK, Source(family.archive, family.backup)).recoverable[branch.name]
    _require(bool(windows), f"no window of {branch.name}", counted)
    for window in windows:
        for index in (window.first_index, window.last_index):
            _require(
                _plan(family, parse_target(until_index=index), branch) == 0, f"{window}: {index}", counted
            )
        begin, _, end = str(window).partition(" (")[0].partition(" .. ")
        for text in {begin, end} - {"the beginning"}:
            _require(_plan(family, parse_target(until=text), branch) == 0, f"{window}: {text}", counted)
    beyond = parse_target(until_index=windows[-1].last_index + 1)
    _require(_plan(family, beyond, branch) == BEYOND, f"{windows[-1]}: one index beyond", counted)
    counted["windows"] += len(windows)


def _plan(family: Branches, target: Target, branch: Branch) -> int:
    try:
        plan_restore(make_env(DISK), family.request(target, branch.name, f"{family.base}/planned"))
    except NeumannError as error:
        return error.exit_code
    return 0


def _require(holds: bool, what: str, counted: Counter[str]) -> None:
    if not holds:
        raise WrongResult(f"{what} (after {dict(counted)})")


def main() -> int:
    """scripts/campaign pitr."""
    parser = argparse.ArgumentParser(prog="scripts/campaign pitr", description=__doc__.splitlines()[0])
    parser.add_argument("--targets", type=int, default=2000, help="how many recovery targets (default 2000)")
    parser.add_argument("--seed", type=int, help="begin with this one (default: a fresh one)")
    parser.add_argument("--minutes", type=float, help="end then, if the targets have not")
    parser.add_argument("--json", metavar="FILE", help="write the counts there")
    given = parser.parse_args()
    seed = given.seed if given.seed is not None else secrets.randbelow(1 << 32)
    began_s, total, failed, seeds = time.monotonic(), Counter[str](), 0, 0
    print(f"first seed {seed}", flush=True)
    while total["targets"] < given.targets:
        if given.minutes and time.monotonic() - began_s > given.minutes * 60:
            break
        with tempfile.TemporaryDirectory(prefix="neumann-pitr-") as base:
            try:
                total += run_seed(seed, base, min(TARGETS_A_SEED, given.targets - total["targets"]))
                total += run_clocks(seed, list(KINDS)[seed % len(KINDS)])
            except (WrongResult, NeumannError) as error:
                failed += 1
                total["targets"] += 1
                print(f"FAILED seed {seed}: {error}")
                print(f"repeat it with: scripts/campaign pitr --targets 20 --seed {seed}")
        seed, seeds = seed + 1, seeds + 1
    seconds = time.monotonic() - began_s
    counts = ", ".join(f"{count:,} {name}" for name, count in sorted(total.items()))
    print(f"{seeds} seeds in {seconds:.0f} s, {failed} failed: {counts}")
    if given.json:
        Path(given.json).write_text(json.dumps({"seeds": seeds, "failed": failed, **total}, indent=2))
    return min(failed, 1)


if __name__ == "__main__":
    isolate()
    sys.exit(main())
