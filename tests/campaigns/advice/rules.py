"""What no remedy may say, whether or not the operator follows it."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable

_NODE = r"n[0-9](?: at [^ ,;]+)?"
_START_OR_STOP = re.compile(rf"\b(start|stop) ({_NODE}(?:(?:,| and) {_NODE})*|the missing nodes)")
_NAME = re.compile(r"(?<!at )\bn[0-9]\b")


def needless_starts(remedies: Iterable[str], running: Collection[str], missing: Collection[str]) -> list[str]:
    """The remedies that say to start a running node, although no earlier step stops it.

    `running` are the nodes that answer at the addresses that the advising node has for them. `missing` are
    those without a vote, which a remedy may mean without naming them."""
    faults = []
    for remedy in remedies:
        still_running = set(running)
        for action, listed in _START_OR_STOP.findall(remedy):
            nodes = set(_NAME.findall(listed) or missing)
            if action == "stop":
                still_running -= nodes
            elif needless := nodes & still_running:
                faults.append(f"starts the running {', '.join(sorted(needless))}: {remedy}")
    return faults


def faults_beside_fenced(remedies: Collection[str], fenced: Collection[str]) -> list[str]:
    """The serving side must lead to /health of the fenced nodes. Only they know what `rejoin` would cost."""
    faults = [f"advises rejoin from the serving side: {remedy}" for remedy in remedies if "rejoin" in remedy]
    if not any("/health" in remedy and set(fenced) <= set(_NAME.findall(remedy)) for remedy in remedies):
        faults.append(f"does not lead to /health of {', '.join(fenced)}: {remedies}")
    return faults
