"""Brings real nodes into the incidents of the runbook, and runs every command and GET route there.

Nothing may crash or hang, show an unknown lag as zero, overwrite archived log, or record a failure against an
intact backup. Commands that need only the repository must work, and follow its `latest`. Exits 1 otherwise,
as it does with --release 0.10.0.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from pathlib import Path

from tests.campaigns.outage.checker import Checker, check_nodes
from tests.campaigns.outage.commands import missing_commands
from tests.campaigns.outage.forks import preload
from tests.campaigns.outage.incidents import INCIDENTS
from tests.campaigns.outage.site import Site
from tests.support.environment import isolate
from tests.support.releases import RELEASED, ROOT, check_out


def run_incident(root: Path, name: str) -> int:
    """Print the findings of each state, and return their number."""
    incident, archiving = INCIDENTS[name]
    count = 0
    with Site(root / name, archiving) as site:
        site.form()
        for state in incident(site):
            checker, started_s = Checker(site, state), time.monotonic()
            checker.check()
            summary = f"{name}, {state.name}: {checker.calls} calls in {time.monotonic() - started_s:.0f} s"
            print(summary, *checker.findings, sep="\n  WRONG: ", flush=True)
            count += len(checker.findings)
    for finding in check_nodes(site):
        print(f"  WRONG: {finding}", flush=True)
        count += 1
    return count


def run_on_release(version: str, names: list[str]) -> int:
    """The commands are forks of the campaign, so the campaign itself must import that release."""
    with tempfile.TemporaryDirectory() as directory:
        release = check_out(Path(directory), version)
        command = [sys.executable, "-P", "-m", "tests.campaigns.outage", "--only", *names]
        return subprocess.call(command, env=os.environ | {"PYTHONPATH": f"{release.directory}:{ROOT}"})


def main() -> int:
    """The command line."""
    parser = argparse.ArgumentParser(prog="scripts/campaign outage", description=__doc__)
    parser.add_argument(
        "--only", nargs="+", choices=INCIDENTS, default=list(INCIDENTS), metavar="NAME", help="of %(choices)s"
    )
    parser.add_argument(
        "--release", choices=RELEASED, help="run the nodes and commands of an earlier release"
    )
    given = parser.parse_args()
    if given.release:
        return run_on_release(given.release, given.only)
    if missing := missing_commands():
        parser.error(f"add a line to tests/campaigns/outage/commands.py for: {', '.join(sorted(missing))}")
    root = Path(tempfile.mkdtemp(prefix="neumann-outage-"))
    print(f"The logs and transcripts are in {root}, which is kept if the campaign fails.", flush=True)
    preload()
    findings = {}
    for name in given.only:
        try:
            findings[name] = run_incident(root, name)
        except Exception:
            print(f"{name}\n  WRONG: it could not be completed: {traceback.format_exc()}", flush=True)
            findings[name] = 1
    print(f"{len(findings)} incidents, {sum(findings.values())} findings")
    if failed := [name for name, count in findings.items() if count]:
        print(f"To repeat only those that failed, add: --only {' '.join(failed)}")
        return 1
    shutil.rmtree(root)
    return 0


if __name__ == "__main__":
    isolate()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the nodes are stopped too
    sys.exit(main())
