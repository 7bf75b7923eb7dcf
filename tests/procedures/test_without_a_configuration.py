"""Servers that were started with flags alone. Bug: neumann-admin refused the commands in their remedies."""

import shlex

import pytest

from tests.campaigns.advice.steps import steps
from tests.support.cluster import BIN, Cluster, must
from tests.support.polling import wait_until
from tests.support.process import Process

pytestmark = pytest.mark.integration


def start(cluster, member):
    flags = ["--bootstrap", "--node-id", member.id, "--data-dir", member.data, "--listen", member.address]
    flags += ["--admin-listen", f"{member.host}:{member.admin_port}"]
    flags += [f"--peer={one.id}={one.address}" for one in cluster.members]
    member.process = Process(member.id, [BIN / "neumann", *flags], member.log)


def remedy_with(command, member, path="/health"):
    def read():
        remedy = member.request("GET", path).body.get("remedy", "")
        return remedy if f"neumann-admin {command}" in remedy else ""

    member.wait_live()
    return wait_until(read, f"{member.id} advises {command}", 60)


def run_printed(command, remedy, *more):
    step = next(step for step in steps(remedy, "", lambda _: True) if step.words.startswith(command))
    must([BIN / "neumann-admin", *shlex.split(step.words), *more])


def test_the_printed_commands_promote_recover_and_rejoin(tmp_path):
    with Cluster(tmp_path / "a space", ("n1", "n2"), is_closed=False) as cluster:
        n1, n2 = cluster.members
        start(cluster, n1)
        start(cluster, n2)
        cluster.wait_serving()
        n2.must_request("PUT", "/kv/t/a", 1)
        cluster.wait_for(lambda status: [p["step"] for p in status["problems"]] == ["voters"], "n2 caught up")
        remedy = remedy_with("member-promote", n1, "/health/ready")
        run_printed("member-promote", remedy[remedy.index("neumann-admin") :])

        n2.kill()
        remedy = remedy_with("init-cluster", n1)
        n1.stop()
        run_printed("init-cluster", remedy)
        start(cluster, n1)
        start(cluster, n2)

        run_printed("rejoin", remedy_with("rejoin", n2), "--yes")
        cluster.wait_serving()
        assert n2.must_request("GET", "/kv/t/a") == 1
