"""The note in the status about voters that would not continue the backups after a failover."""

from __future__ import annotations

from collections.abc import Collection

from neumann.format.backup_setup import STEP, directory_differences, setting_differences
from neumann.format.status import Problem
from neumann.node.replica.replica import Replica
from neumann.remedy import admin_command

_RECHECK_S = 15.0
"""This long after a new segment, every voter has checked its directory again, and has been polled."""


def backup_setup_notes(replica: Replica, heard: Collection[str]) -> list[Problem]:
    """The leader's note, if one is due. `heard` are the members that respond to it."""
    if replica.protector is None:
        return []
    setups = {n: setup for n, setup in replica.reports.setups.of_voters().items() if setup and n in heard}
    if not setups:
        return []
    setups[replica.identity.node_id] = replica.protector.backup_setup()
    remedies = []
    if settings := setting_differences(setups):
        reload = admin_command("reload")
        remedies.append(f"give every node the same backup settings and keys, and run {reload} there")
    # After an outage of the whole share, some checks date from during it, and would blame those voters.
    are_checks_outdated = replica.archiving.archiver.has_resumed_within(_RECHECK_S)
    directories = [] if are_checks_outdated else list(directory_differences(setups))
    if directories:
        remedies.append("mount one archive directory on every node, and let the service's user write to it")
        if replica.config.wal.archive_command:
            remedies.append("if nodes have archived to their own disks, first copy those files into it")
    if not remedies:
        return []
    cause = f"backups depend on which node leads: {'; '.join(settings + directories)}"
    return [Problem(STEP, cause, "; ".join(remedies))]
