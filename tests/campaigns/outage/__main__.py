"""Brings real nodes into the incidents of the runbook, and runs every command and GET route there.

Nothing may crash or hang, show an unknown lag as zero, overwrite archived log, or record a failure against an
intact backup. Commands that need only the repository must work, and follow its `latest`.

The commands change an incident, so it runs a second time for the alerts. promtool evaluates the rules on the
nodes' metrics: each state must raise its alerts and no others, and the remedy must end them.

Exits 1 after a finding, as it does with --release 0.10.0 or --rules 0.12.0.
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
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from tests.campaigns.outage.alerts import AlertChecker
from tests.campaigns.outage.checker import Checker, Finding, check_nodes
from tests.campaigns.outage.commands import missing_commands
from tests.campaigns.outage.forks import preload
from tests.campaigns.outage.incidents import INCIDENTS, Incident
from tests.campaigns.outage.site import Site
from tests.support.cluster import must
from tests.support.environment import isolate
from tests.support.prometheus import RULES, program
from tests.support.releases import RELEASED, ROOT, check_out

Reports = Iterator[tuple[str, list[Finding]]]
"""The summary and the findings of each state."""


def check_tools(site: Site, incident: Incident) -> Reports:
    for state in incident.states(site):
        if state.checks_tools:
            checker, started_s = Checker(site, state), time.monotonic()
            checker.check()
            yield (
                f"{state.name}: {checker.calls} calls in {time.monotonic() - started_s:.0f} s",
                checker.findings,
            )


def check_alerts(rules: Path, site: Site, incident: Incident) -> Reports:
    checker = AlertChecker(site, rules)
    for state in incident.from_start_to_end(site):
        findings = checker.check(state)
        yield f"{state.name}: {' '.join(sorted(checker.firing)) or 'no alert'}", findings


def run_incident(root: Path, name: str, check: Callable[[Site, Incident], Reports]) -> int:
    """Print the findings of each state, and return their number."""
    incident = INCIDENTS[name]
    count = 0
    with Site(root / name, incident.archiving, keeps_leader=incident.needs_one_leader) as site:
        site.form()
        for summary, findings in check(site, incident):
            print(f"{name}, {summary}", *findings, sep="\n  WRONG: ", flush=True)
            count += len(findings)
    for finding in check_nodes(site):
        print(f"  WRONG: {finding}", flush=True)
        count += 1
    return count


def run_on_release(version: str, flags: list[str]) -> int:
    """The commands are forks of the campaign, so the campaign itself must import that release."""
    with tempfile.TemporaryDirectory() as directory:
        release = check_out(Path(directory), version)
        command = [sys.executable, "-P", "-m", "tests.campaigns.outage", *flags]
        return subprocess.call(command, env=os.environ | {"PYTHONPATH": f"{release.directory}:{ROOT}"})


def released_rules(root: Path, version: str) -> Path:
    commit, _ = RELEASED[version]
    path = root / RULES.name
    path.write_text(must(["git", "-C", ROOT, "show", f"{commit}:{RULES.relative_to(ROOT)}"]))
    return path


def main() -> int:
    """The command line."""
    parser = argparse.ArgumentParser(prog="scripts/campaign outage", description=__doc__)
    parser.add_argument(
        "--only", nargs="+", choices=INCIDENTS, default=list(INCIDENTS), metavar="NAME", help="of %(choices)s"
    )
    parser.add_argument(
        "--release", choices=RELEASED, help="run the nodes and commands of an earlier release"
    )
    parser.add_argument("--rules", choices=RELEASED, help="evaluate the alert rules of an earlier release")
    parser.add_argument(
        "--check",
        nargs="+",
        choices=("tools", "alerts"),
        default=["tools", "alerts"],
        help="by default, both",
    )
    given = parser.parse_args()
    if "alerts" in given.check and not shutil.which(program("promtool")):
        parser.error("promtool is missing: run scripts/deploy-check, which fetches it, or pass --check tools")
    if given.release:
        rules_flag = ["--rules", given.rules] if given.rules else []
        return run_on_release(given.release, ["--only", *given.only, "--check", *given.check, *rules_flag])
    if missing := missing_commands():
        parser.error(f"add a line to tests/campaigns/outage/commands.py for: {', '.join(sorted(missing))}")
    root = Path(tempfile.mkdtemp(prefix="neumann-outage-"))
    print(f"The logs and transcripts are in {root}, which is kept if the campaign fails.", flush=True)
    preload()
    rules = released_rules(root, given.rules) if given.rules else RULES
    checks = {"tools": check_tools, "alerts": partial(check_alerts, rules)}
    findings = {}
    for name in given.only:
        try:
            findings[name] = sum(run_incident(root / kind, name, checks[kind]) for kind in given.check)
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
