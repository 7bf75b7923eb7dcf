"""The commands in a server's remedies work although it was started with flags and no configuration file.

Bug: neumann-admin refused those commands.
"""

import shlex

import pytest

from tests.campaigns.advice.steps import parse_remedy
from tests.support.cluster import BIN, Cluster, must
from tests.support.polling import wait_until
from tests.support.process import Process

pytestmark = pytest.mark.release("procedures")


def start_with_flags(cluster, member):
    flags = ["--bootstrap", "--node-id", member.id, "--data-dir", member.data, "--listen", member.address]
    flags += ["--admin-listen", f"{member.host}:{member.admin_port}"]
    flags += [f"--peer={peer.id}={peer.address}" for peer in cluster.members]
    member.process = Process(member.id, [BIN / "neumann", *flags], member.log)


def wait_for_remedy(command, member, path="/health"):
    """Wait until the remedy at `path` suggests this neumann-admin command, and return the remedy."""

    def read():
        remedy = member.request("GET", path).body.get("remedy", "")
        return remedy if f"neumann-admin {command}" in remedy else ""

    member.wait_live()
    return wait_until(read, f"{member.id} advises {command}", 60)


def run_printed(command, remedy, *options):
    """Run the remedy's step with this command, exactly as printed except for the further `options`."""
    step = next(step for step in parse_remedy(remedy, "", lambda _: True) if step.words.startswith(command))
    must([BIN / "neumann-admin", *shlex.split(step.words), *options])


def test_the_printed_commands_promote_recover_and_rejoin(tmp_path):
    with Cluster(tmp_path / "a space", ("n1", "n2"), is_closed=False) as cluster:
        n1, n2 = cluster.members
        start_with_flags(cluster, n1)
        start_with_flags(cluster, n2)
        cluster.wait_serving()
        n2.must_request("PUT", "/kv/t/a", 1)

        # n2 has joined as a learner, and the remedy promotes it.
        cluster.wait_for(
            lambda status: [problem["step"] for problem in status["problems"]] == ["voters"], "n2 caught up"
        )
        remedy = wait_for_remedy("member-promote", n1, "/health/ready")
        run_printed("member-promote", remedy[remedy.index("neumann-admin") :])

        # Without n2 there is no quorum, and the remedy recovers n1 alone.
        n2.kill()
        remedy = wait_for_remedy("init-cluster", n1)
        n1.stop()
        run_printed("init-cluster", remedy)
        start_with_flags(cluster, n1)
        start_with_flags(cluster, n2)

        # n2 returns with its old state, and its remedy makes it rejoin.
        run_printed("rejoin", wait_for_remedy("rejoin", n2), "--yes")
        cluster.wait_serving()
        assert n2.must_request("GET", "/kv/t/a") == 1
