"""The node's unit under systemd."""

from __future__ import annotations

from tests.campaigns.hosts.network import NODES
from tests.campaigns.hosts.site import Site


def scene_service(site: Site) -> None:
    """The nodes return after a kill, a shutdown and a power cut. A refused start is not repeated."""
    site.start_cluster()
    site.fill("b", 30_000)
    rows = site.rows()

    site.run(site.leader(), "systemctl kill --signal=KILL --kill-whom=main neumann")
    site.assert_rows(rows)

    for node in NODES:
        site.attempt(node, "systemctl poweroff")  # The connection may end before the command does.
    for node in NODES:
        site.running[node].wait(50)  # After 60 s, systemd would kill a node that hangs.
    for _ in ("after the shutdown", "while the nodes run"):
        site.cut_power(*NODES)
        site.boot(*NODES)
        site.assert_rows(rows)

    site.run("n3", "systemctl stop neumann; rm -r /var/lib/neumann/*; touch /var/lib/neumann/foreign")
    assert not site.succeeds("n3", "systemctl start neumann")
    site.run("n3", "systemctl is-failed neumann")
