"""Scenes with `[backup] protect`: the runbook's restores over ssh, and the timers of the backup host.

Each `scene_*` gets a `Site` (site.py), which runs commands on the hosts. `site.fill(prefix)` writes 100 rows,
and `manual.follow` runs the commands of a section of the manual.
"""

import shutil

from tests.campaigns.hosts import manual
from tests.campaigns.hosts.machines import HOME
from tests.campaigns.hosts.manual import DEPLOY, EXAMPLE_TIME, MONITORING, RUNBOOK, SECOND_SITE, TOOLS
from tests.campaigns.hosts.network import NODES
from tests.campaigns.hosts.site import NEW_CLUSTER, Site, installed

_LOSE_THE_DISK = "systemctl stop neumann; rm -r /var/lib/neumann"


def protected_over_ssh(site: Site) -> None:
    """Prepare a cluster with TLS, tokens and some rows, whose encrypted repository is on the backup host."""
    site.start_from(installed)
    site.each(NODES, "rm -r /etc/neumann")
    site.boot_backup_host()
    manual.install_ssh_keys(site)

    manual.follow(site, DEPLOY, "Create keys")
    site.use_secrets()
    site.set(neumann_protect="backup:/backups/neumann")
    site.play(*NEW_CLUSTER)
    site.fill("a")


def scene_protect_over_ssh(site: Site) -> None:
    """After a backup from cron, the runbook recovers from a bad write and from the loss of a majority."""
    site.start_from(protected_over_ssh)
    site.wait_until_safe()
    manual.run_by_cron(site, "n1", manual.inline(TOOLS, "neumann-admin backup"))

    # Restore to a time between the wanted rows and an accidental write.
    site.fill("b")
    rows = site.rows()
    target = manual.recovery_target()
    site.fill("accident")
    manual.follow(site, RUNBOOK, "Restore to a point in time", {EXAMPLE_TIME: target})
    site.assert_rows(rows)

    # Two of the three disks are lost, and the survivor has all rows.
    site.fill("c")
    rows = site.rows()
    site.each(("n2", "n3"), _LOSE_THE_DISK)
    site.wait_for("n1", "! neumann-admin cluster-status")
    manual.follow(site, RUNBOOK, "A majority is lost")
    site.assert_rows(rows)


def scene_lost_disk_with_ssh(site: Site) -> None:
    """A node that has lost its data directory still has its ssh key, and archives when it leads."""
    site.start_from(protected_over_ssh)
    site.wait_until_safe()

    site.run("n3", _LOSE_THE_DISK)
    manual.follow(site, RUNBOOK, "One disk is lost")

    site.make_leader("n3")
    site.fill("b")
    site.run("n3", "neumann-admin archive-flush")
    site.assert_rows(site.rows("n1", "--until latest"))


def scene_timers(site: Site) -> None:
    """The drill's timer writes its metrics, and the off-site timer continues a copy that root has begun."""
    site.start_cluster()
    site.boot_backup_host()

    # Install the timers, and make the first off-site copy by hand.
    for unit in (HOME / "deploy/systemd").glob("neumann-periodic@.*"):
        shutil.copy(unit, site.file("backup", "/etc/systemd/system"))
    shutil.copytree(HOME / "deploy/periodic", site.file("backup", "/usr/local/lib/neumann"))
    site.run("backup", manual.inline(MONITORING, "install -d"))
    sections = (
        "Make the copy",
        "Check the copy",
        "Delete old backups from the copy",
        "Backups without the log",
    )
    for section in sections:
        manual.follow(site, SECOND_SITE, section)

    # The next copy must add these rows.
    site.fill("b")
    site.run("n1", "neumann-admin backup; neumann-admin archive-flush")

    _run_by_timer(site, "neumann-periodic@drill")
    site.run("backup", "grep -E '^neumann_drill_success(\\{.*\\})? 1' /var/lib/node_exporter/neumann.prom")

    _run_by_timer(site, "neumann-periodic@offsite")
    assert site.rows("backup", "--repo /offsite --until latest") == site.rows()


def _run_by_timer(site: Site, job: str) -> None:
    """Let systemd's timer start the job on the backup host, and assert that the job succeeds.

    A timer that has missed a run fires immediately, if it has no random delay.
    """
    script = f"""
        mkdir -p /var/lib/systemd/timers /etc/systemd/system/{job}.timer.d
        printf '%s\\n' [Timer] RandomizedDelaySec=0 >/etc/systemd/system/{job}.timer.d/now.conf
        touch -d '3 days ago' /var/lib/systemd/timers/stamp-{job}.timer
        systemctl enable --now {job}.timer
    """
    site.run("backup", script)

    site.wait_for("backup", f"systemctl show --value --property=ExecMainExitTimestamp {job} | grep .")
    site.run("backup", f"journalctl --output=cat --unit={job}")
    assert site.run("backup", f"systemctl show --value --property=Result {job}") == "success"
