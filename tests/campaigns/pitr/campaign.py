"""Compares point-in-time restores to random targets with a model.

`scripts/campaign pitr` runs any number of seeds, and test_campaign.py a few. Each seed builds a "family" of
clusters that share one archive, in which each restore starts a new branch. `Branches`
(tests/backup/restore/branches.py) also computes the expected result of each recovery target.

* A restore must give exactly the expected rows, or be refused with the expected exit code and create nothing.
* Every limit of a restorable window that wal-list prints must be accepted, and the index after the last
  window must be refused with exit code 3, `BEYOND`.

The command also restores a simulated cluster to times at which its clocks were wrong (wrong_clocks.py). A
wrong result names the seed that repeats it.
"""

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

from neumann.backup.archive.sources import SourceDirectories
from neumann.backup.archive.targets import Target, TargetKind, parse_target
from neumann.backup.restorable.survey import survey
from neumann.env.disk import RealDisk
from neumann.errors import NeumannError
from tests.backup.restore.branches import BEYOND, Branch, Branches
from tests.backup.restore.wrong_clocks import KINDS, WrongResult, run_clocks
from tests.support.environment import isolate
from tests.support.histories import make_env, rows_in
from tests.support.restores import RestoreOptions, plan_restore, restore

TARGETS_PER_SEED = 20
DISK = RealDisk()


def run_seed(seed: int, base: str, targets: int = TARGETS_PER_SEED) -> Counter[str]:
    """Build a family in the directory `base`, check random targets, and return counts. Raises WrongResult."""
    counts: Counter[str] = Counter()
    family = Branches(DISK, base, seed)
    for number in range(family.random.randrange(5)):
        _add_branch(family, f"{base}/child-{number}", counts)
    if family.random.random() < 0.4 and family.retain():
        counts["retentions"] += 1

    for _ in range(targets):
        _check_target(family, *family.random_target(), counts)
    for branch in family.branches:
        _check_windows(family, branch, counts)
    return counts


def _restore(request: RestoreOptions) -> None:
    env = make_env(DISK)
    asyncio.run(restore(env, plan_restore(env, request)))


def _add_branch(family: Branches, root: str, counts: Counter[str]) -> None:
    """Restore a random branch into `root`, check its rows, and add it to the family as a new branch."""
    parent, index = family.fork_point()
    _restore(family.request(Target(TargetKind.INDEX, f"index {index}", index=index), parent.name, root))
    rows = rows_in(DISK, root)
    _require(rows == parent.cluster.rows_at(index), f"index {index} on {parent.name}: other rows", counts)
    family.add_child(parent, index, root, rows)

    counts["restores"] += 1
    # Sometimes the old cluster keeps writing, and sometimes a timeline is fenced.
    if family.random.random() < 0.4:
        family.continue_parent()
        counts["timelines that continue"] += 1
    if family.random.random() < 0.3:
        family.end()


def _check_target(family: Branches, target: Target, timeline: str, counts: Counter[str]) -> None:
    """Restore to the target, and require the rows or the refusal that the model expects."""
    expected = family.expected(target, timeline)
    exclusive = " exclusive" if target.exclusive else ""
    label = f"{target.text}{exclusive} on {timeline or 'any timeline'}"
    destination = f"{family.base}/restored"
    counts["targets"] += 1

    try:
        _restore(family.request(target, timeline, destination))
    except NeumannError as error:
        counts[f"exit {error.exit_code}"] += 1
        mismatch = f"{label}: exit {error.exit_code} ({error}), and {expected.exit_code} is right"
        _require(error.exit_code == expected.exit_code, mismatch, counts)
        _require(not Path(destination).exists(), f"{label}: a refused restore left {destination}", counts)
        return

    counts["reached"] += 1
    _require(expected.exit_code == 0, f"{label}: reached, and exit {expected.exit_code} is right", counts)
    _require(rows_in(DISK, destination) == expected.rows, f"{label}: other rows than were there", counts)
    shutil.rmtree(destination)


def _check_windows(family: Branches, branch: Branch, counts: Counter[str]) -> None:
    """Require that a restore accepts exactly the printed windows (R14 in docs/internals/architecture.md)."""
    windows = survey(DISK, SourceDirectories(family.archive, family.backup)).recoverable[branch.name]
    _require(bool(windows), f"no window of {branch.name}", counts)

    for window in windows:
        for index in (window.first_index, window.last_index):
            exit_code = _exit_code_of_plan(family, parse_target(until_index=index), branch)
            _require(exit_code == 0, f"{window}: {index}", counts)

        # A window is printed as its two times around " .. ", before a remark in parentheses.
        times, _, _ = str(window).partition(" (")
        begin, _, end = times.partition(" .. ")
        for time_text in {begin, end} - {"the beginning"}:
            exit_code = _exit_code_of_plan(family, parse_target(until=time_text), branch)
            _require(exit_code == 0, f"{window}: {time_text}", counts)

    beyond = parse_target(until_index=windows[-1].last_index + 1)
    _require(_exit_code_of_plan(family, beyond, branch) == BEYOND, f"{windows[-1]}: one index beyond", counts)

    counts["windows"] += len(windows)


def _exit_code_of_plan(family: Branches, target: Target, branch: Branch) -> int:
    """Plan a restore without running it. Returns the exit code of its refusal, or 0."""
    try:
        plan_restore(make_env(DISK), family.request(target, branch.name, f"{family.base}/planned"))
    except NeumannError as error:
        return error.exit_code
    return 0


def _require(holds: bool, problem: str, counts: Counter[str]) -> None:
    if not holds:
        raise WrongResult(f"{problem} (after {dict(counts)})")


def main() -> int:
    """Run one seed after the other until enough targets are checked. Returns 1 if one has failed."""
    parser = argparse.ArgumentParser(prog="scripts/campaign pitr", description=__doc__.splitlines()[0])
    parser.add_argument("--targets", type=int, default=2000, help="how many recovery targets (default 2000)")
    parser.add_argument("--seed", type=int, help="begin with this one (default: a fresh one)")
    parser.add_argument("--minutes", type=float, help="end then, if the targets have not")
    parser.add_argument("--json", metavar="FILE", help="write the counts there")
    arguments = parser.parse_args()

    seed = arguments.seed if arguments.seed is not None else secrets.randbelow(1 << 32)
    began_s = time.monotonic()
    total = Counter[str]()
    seeds = failed = 0
    print(f"first seed {seed}", flush=True)

    while total["targets"] < arguments.targets:
        if arguments.minutes and time.monotonic() - began_s > arguments.minutes * 60:
            break
        with tempfile.TemporaryDirectory(prefix="neumann-pitr-") as base:
            try:
                total += run_seed(seed, base, min(TARGETS_PER_SEED, arguments.targets - total["targets"]))
                total += run_clocks(seed, list(KINDS)[seed % len(KINDS)])
            except (WrongResult, NeumannError) as error:
                failed += 1
                total["targets"] += 1
                print(f"FAILED seed {seed}: {error}")
                print(f"repeat it with: scripts/campaign pitr --targets 20 --seed {seed}")
        seed += 1
        seeds += 1

    seconds = time.monotonic() - began_s
    counts = ", ".join(f"{count:,} {name}" for name, count in sorted(total.items()))
    print(f"{seeds} seeds in {seconds:.0f} s, {failed} failed: {counts}")
    if arguments.json:
        Path(arguments.json).write_text(json.dumps({"seeds": seeds, "failed": failed, **total}, indent=2))
    return min(failed, 1)


if __name__ == "__main__":
    isolate()
    sys.exit(main())
