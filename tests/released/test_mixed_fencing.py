"""A restored node meets its old peers while one side runs 0.14.0 or 0.15.0. Exactly one timeline remains.

With 0.14.0, a restore may lose if the old leader needs more than ten seconds to commit or to reach it.
A restored node of 0.15.0 sends its history to the old nodes, which this release refuses.
"""

import os
import time
from contextlib import ExitStack

import pytest

from tests.support.cluster import ONE_LEADER, Cluster
from tests.support.polling import wait_until
from tests.support.ports import free_ports
from tests.support.relay import Relay
from tests.support.releases import check_out, copy_this, version_of

pytestmark = [pytest.mark.release("upgrades"), pytest.mark.timeout(600)]

ROW = "/kv/t/row"
DELAY_S = 20
"""Well over the ten rounds of probes after which a restored node of 0.14.0 fences itself."""
CLOCK_TOLERANCE_S = 1.5
"""Fencing takes an entry within a second of the restore for neither earlier nor later."""
SLOW_BYTES_PER_S = 200_000


class Sides(ExitStack):
    """A cluster whose first member will be restored, with a release for each side.

    Members reach each other through relays, which act as their firewalls. With `restore_waits`, no delay may
    change which side wins.
    """

    def __init__(self, root, *, restored_release, peers_release):
        super().__init__()
        self.cluster = self.enter_context(Cluster(root))
        self.restored, *self.old_peers = self.cluster.members
        self.releases = {self.restored: restored_release} | dict.fromkeys(self.old_peers, peers_release)
        self.restore_waits = "0.14.0" not in (restored_release.version, peers_release.version)
        self.relays = {}
        self._ports = dict(zip(self.cluster.members, free_ports(3), strict=True))

    def form(self):
        """Start the cluster, write "old", and wait until the repository can be restored."""
        repository = self.cluster.root / "repository"
        repository.mkdir()
        self.open_firewalls(*self.cluster.members)
        peers = {member.id: relay.address for member, relay in self.relays.items()}
        for member in self.cluster.members:
            member.write_config(peers, {**ONE_LEADER, "backup": {"protect": str(repository)}})
            member.start("--bootstrap", launcher=self.releases[member].launcher)
        self.cluster.wait_serving()
        self.restored.must_request("PUT", ROW, "old")
        self.cluster.wait_for(lambda status: status["verdict"] == "SAFE", "SAFE")

    def open_firewalls(self, *members):
        for member in members:
            own_port = int(member.address.rpartition(":")[2])
            self.relays[member] = self.enter_context(Relay(own_port, port=self._ports[member]))

    def start(self, *members):
        for member in members:
            member.start(launcher=self.releases[member].launcher)
            member.wait_live()
            assert version_of(member) == self.releases[member].version

    def restore(self):
        """Close all firewalls to new connections, restore the stopped first member, and write "restored"."""
        for relay in self.relays.values():
            relay.stop_listening()
        time.sleep(CLOCK_TOLERANCE_S)
        self.restored.must_admin("restore", "--until", "latest")
        self.start(self.restored)
        wait_until(self.restored.serves, "the restored node serves")
        self.restored.must_request("PUT", ROW, "restored")
        time.sleep(CLOCK_TOLERANCE_S)

    def restore_in_outage(self):
        for member in self.cluster.running():
            member.kill()
        self.restore()

    def wait_for_winner(self):
        """Require that exactly one side is fenced and can rejoin the other. Return "old" or "restored"."""
        wait_until(lambda: any(map(is_fenced, self.cluster.members)), "a timeline is fenced")
        time.sleep(DELAY_S)  # The other side might still act on an outdated report.
        losers = [member for member in self.cluster.members if is_fenced(member)]
        assert losers in ([self.restored], self.old_peers), f"fenced: {[member.id for member in losers]}"
        winner = "restored" if losers == self.old_peers else "old"

        for member in losers:
            member.must_admin("rejoin", "--yes")
        self.cluster.wait_serving()
        for member in self.cluster.members:
            assert member.must_request("GET", ROW) == winner
        return winner


def is_fenced(member):
    return "has ended" in str(member.request("GET", "/health").body)


@pytest.fixture(
    params=[
        "restored-node-runs-0.14.0",
        "old-peers-run-0.14.0",
        "restored-node-runs-0.15.0",
        "old-peers-run-0.15.0",
    ]
)
def sides(request, tmp_path, tmp_path_factory):
    """A running cluster of both releases, in which ROW is "old"."""
    earlier = check_out(tmp_path_factory.mktemp("earlier"), request.param.rpartition("-")[2])
    this = copy_this(tmp_path_factory.mktemp("this"), "90.0")
    restored, peers = (earlier, this) if request.param.startswith("restored") else (this, earlier)
    with Sides(tmp_path, restored_release=restored, peers_release=peers) as sides:
        sides.form()
        yield sides


def test_a_restore_wins_against_an_inactive_cluster(sides):
    sides.restore_in_outage()

    sides.open_firewalls(*sides.cluster.members)
    sides.start(*sides.old_peers)

    assert sides.wait_for_winner() == "restored"


def test_one_side_remains_if_an_old_voter_lags(sides):
    """Bug: the restore gave up, and the old leader then fenced itself on a report from before its commit."""
    lagging = next(member for member in sides.old_peers if member is not sides.cluster.leader())
    lagging.kill()
    for second in range(DELAY_S):
        sides.restored.must_request("PUT", f"/kv/missed/{second}", os.urandom(SLOW_BYTES_PER_S // 2).hex())
    sides.restore_in_outage()

    sides.open_firewalls(*sides.cluster.members)
    link = sides.relays[lagging].up
    link.bytes_per_s = SLOW_BYTES_PER_S
    sides.start(*sides.old_peers)
    wait_until(
        lambda: link.carried_bytes >= DELAY_S * SLOW_BYTES_PER_S, "the voter catches up", timeout_s=180
    )
    link.bytes_per_s = float("inf")

    winner = sides.wait_for_winner()
    assert winner == "restored" or not sides.restore_waits


def test_one_side_remains_if_the_firewall_of_the_restored_node_opens_late(sides):
    """Bug: the old nodes fenced themselves for a node that they could not reach, and that might be a copy."""
    sides.restore_in_outage()

    sides.open_firewalls(*sides.old_peers)
    sides.start(*sides.old_peers)
    wait_until(lambda: any(peer.serves() or is_fenced(peer) for peer in sides.old_peers), "an old leader")
    time.sleep(DELAY_S)

    # The old side serves meanwhile, whichever release it runs.
    sides.old_peers[0].must_request("PUT", "/kv/t/meanwhile", "old")
    assert not sides.restored.serves()
    sides.open_firewalls(sides.restored)

    winner = sides.wait_for_winner()
    assert winner == "restored" or not sides.restore_waits


def test_an_idle_cluster_wins_against_a_restore_that_it_cannot_reach(sides):
    sides.restored.stop()
    sides.cluster.leader().must_request("PUT", ROW, "old")
    sides.restore()
    sides.open_firewalls(*sides.old_peers)

    # A restored node of 0.15.0 cannot ask this release for a log entry, and so waits for the link.
    if sides.releases[sides.restored].version == "0.15.0":
        wait_until(lambda: not sides.restored.serves(), "the restored node waits")
    else:
        wait_until(lambda: is_fenced(sides.restored), "the restored node is fenced")
    sides.open_firewalls(sides.restored)

    assert sides.wait_for_winner() == "old"


def test_an_active_cluster_wins_against_a_restore(sides):
    sides.restored.stop()
    leader = sides.cluster.leader()

    # The old leader keeps its connection to its follower, and commits before and after the restore.
    leader.must_request("PUT", ROW, "old")
    sides.restore()
    leader.must_request("PUT", ROW, "old")
    sides.open_firewalls(*sides.cluster.members)

    assert sides.wait_for_winner() == "old"
