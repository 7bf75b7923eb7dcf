"""The note in the status about voters that would not continue the backups after a failover."""

from __future__ import annotations

from collections.abc import Collection

from neumann.format.backup_setup import STEP, directory_differences, setting_differences
from neumann.format.status import Problem
from neumann.node.replica.replica import Replica
from neumann.remedy import admin_command


def backup_setup_notes(replica: Replica, heard: Collection[str]) -> list[Problem]:
    """The leader's note, if one is due. `heard` are the members that respond to it."""
    if replica.protector is None:
        return []
    setups = {n: setup for n, setup in replica.peers.setups.of_voters().items() if setup and n in heard}
    if not setups:
        return []
    setups[replica.identity.node_id] = replica.protector.backup_setup()
    remedies = []
    if settings := setting_differences(setups):
        reload = admin_command("reload")
        remedies.append(f"give every node the same backup settings and keys, and run {reload} there")
    if directories := list(directory_differences(setups)):
        remedies.append("mount one archive directory on every node, and let the service's user write to it")
        if replica.config.wal.archive_command:
            remedies.append("if nodes have archived to their own disks, first copy those files into it")
    if not remedies:
        return []
    cause = f"backups depend on which node leads: {'; '.join(settings + directories)}"
    return [Problem(STEP, cause, "; ".join(remedies))]
