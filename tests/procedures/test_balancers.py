"""The HAProxy and nginx configurations of docs/guides/http.md work in front of a cluster with TLS.

`guide.BALANCERS[name](cluster)` runs that load balancer with the page's configuration, and yields its
address. The cluster requires TLS and a token, as in docs/guides/deploy.md.
"""

import json
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

import neumann
from neumann.backup.files.access import opened
from neumann.backup.remote import RemoteCluster
from neumann.backup.take import take_backup
from neumann.cli.backups.backup import _request_over_http
from neumann.cli.http_client import Endpoint
from tests.campaigns.http import guide
from tests.support import programs
from tests.support.cluster import BIN, ONE_LEADER, Cluster, must, run
from tests.support.nginx import nginx
from tests.support.ports import free_ports

pytestmark = pytest.mark.integration
each_balancer = pytest.mark.parametrize("balancer", guide.BALANCERS)

NO_RESPONSE = (0, "")
"""What `curl` below returns if the connection is closed without a response."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    programs.require("curl", *guide.BALANCERS)
    # ONE_LEADER prevents elections: every node fails its check during one.
    with Cluster(tmp_path_factory.mktemp("cluster"), sections=ONE_LEADER, is_closed=True) as cluster:
        cluster.start("--bootstrap")
        cluster.wait_voters(3)
        yield cluster


def curl(cluster: Cluster, url: str, *options: str) -> tuple[int, str]:
    """Send a request with a token. Return the status, 0 if there is none, and the node that responded."""
    command = ["curl", "-s", "-m", "30", "-o", "/dev/null", "-w", "%{http_code} %header{x-neumann-node}"]
    status, _, node = run([*command, *options, url], cluster["n1"].environ).out.partition(" ")
    return int(status), node


def wait_until_served_by(cluster: Cluster, address: str, nodes: set[str]) -> None:
    """Wait until six reads in a row succeed promptly, and exactly these nodes serve them."""
    deadline = time.monotonic() + 60
    expected = {(200, node) for node in nodes}
    while True:
        responses = {curl(cluster, f"http://{address}/kv", "-m1") for _ in range(6)}
        if responses == expected:
            return
        assert time.monotonic() < deadline, responses


def status_of(cluster: Cluster, url: str, *options: str) -> int:
    status, _node = curl(cluster, url, *options)
    return status


@each_balancer
def test_odd_keys_large_batches_and_the_origin_pass(cluster: Cluster, tmp_path: Path, balancer: str) -> None:
    puts = [{"put": {"table": "large", "key": key, "value": "x" * 900_000}} for key in "ab"]
    (tmp_path / "batch").write_text(json.dumps({"ops": puts}))

    with guide.BALANCERS[balancer](cluster) as address:
        wait_until_served_by(cluster, address, {"n1", "n2", "n3"})
        url = f"http://{address}"
        environ = cluster["n1"].environ  # It makes curl send the token.
        must(["curl", "-fsS", "-d", f"@{tmp_path}/batch", f"{url}/kv"], environ)
        must(["curl", "-fsSXPUT", "-H", f"Origin: {url}", "-d1", f"{url}/kv/{balancer}/a//b%3F"], environ)
        assert json.loads(must(["curl", "-s", f"{url}/kv"]))["code"] == "unauthorized"

    assert [row["key"] for row in cluster["n1"].must_request("GET", f"/kv/{balancer}")["rows"]] == ["a//b?"]


@each_balancer
def test_reads_continue_while_writes_are_paused(cluster: Cluster, balancer: str) -> None:
    with guide.BALANCERS[balancer](cluster) as address:
        wait_until_served_by(cluster, address, {"n1", "n2", "n3"})
        cluster.leader().must_request("POST", "/admin/writes/pause")
        try:
            for _ in range(6):
                assert status_of(cluster, f"http://{address}/kv/t/k", "-XPUT", "-d1") == 503
                assert status_of(cluster, f"http://{address}/kv") == 200
                assert status_of(cluster, f"http://{address}/health/ready?serving=true") == 200
        finally:
            cluster.leader().must_request("POST", "/admin/writes/resume")


@each_balancer
def test_a_node_of_another_authority_gets_no_request(cluster: Cluster, tmp_path: Path, balancer: str) -> None:
    """The balancer trusts another certificate authority than the one that signed the nodes' certificates."""
    must([BIN / "neumann-admin", "cert-create", "--dir", tmp_path, "n1=127.0.0.1"])
    with guide.BALANCERS[balancer](cluster, ca_file=str(tmp_path / "ca.pem")) as address:
        # HAProxy trusts a node until its first check fails, and then closes the requests that wait for it.
        # That happens at most once for each node.
        responses = {curl(cluster, f"http://{address}/kv") for _ in range(len(cluster.members) + 1)}

    balancer_error = 503 if balancer == "haproxy" else 502
    assert responses - {NO_RESPONSE} == {(balancer_error, "")}


@pytest.mark.parametrize("route", ["TLS to a node", *guide.BALANCERS])
def test_the_reads_of_a_backup_share_one_connection(cluster: Cluster, tmp_path: Path, route: str) -> None:
    """A balancer passes each read to another node."""
    cluster.leader().must_request("PUT", "/kv/backup/k", route)
    credentials = cluster["n1"].credentials
    repository = neumann.Repository(tmp_path / "repository")
    repository.create()
    sockets = []

    def run_and_note_socket(operation: str, inputs: dict) -> dict:
        reply = _request_over_http(endpoint, operation, inputs)
        if operation == "snapshot_read":
            sockets.append(endpoint._read_connection.sock)
        return reply

    with ExitStack() as stack:
        url = cluster["n1"].admin_url
        if route in guide.BALANCERS:
            address = stack.enter_context(guide.BALANCERS[route](cluster))
            wait_until_served_by(cluster, address, {"n1", "n2", "n3"})
            url = f"http://{address}"
        endpoint = Endpoint(url, token=credentials.token, context=credentials.context, timeout_s=60)
        stack.callback(endpoint.close)
        env, files = stack.enter_context(opened(str(tmp_path / "repository"), ""))

        take_backup(files, RemoteCluster(run_and_note_socket), env.clock)

    assert len(sockets) > len(cluster.members)
    assert sockets[0] is not None
    assert set(sockets) == {sockets[0]}
    with repository.open_at("latest") as past:
        assert past.get("backup", "k").value == route


def test_haproxy_drops_a_hung_follower_until_it_returns(cluster: Cluster) -> None:
    leader = cluster.leader()
    hung, other = (member for member in cluster.members if member is not leader)
    with guide.behind_haproxy(cluster) as address:
        wait_until_served_by(cluster, address, {"n1", "n2", "n3"})

        hung.process.send(signal.SIGSTOP)
        try:
            wait_until_served_by(cluster, address, {leader.id, other.id})
        finally:
            hung.process.send(signal.SIGCONT)

        wait_until_served_by(cluster, address, {"n1", "n2", "n3"})


@pytest.mark.parametrize(
    ("method", "status", "copies"),
    [("GET", 200, 2), ("HEAD", 200, 2), ("PUT", 502, 1), ("DELETE", 502, 1), ("POST", 502, 1)],
)
def test_nginx_resends_only_a_read(tmp_path: Path, method: str, status: int, copies: int) -> None:
    """Bug: it sent a PUT or a DELETE to the next node, although the first may have applied it."""
    programs.require("curl", "nginx")
    received = []

    class FailsOnce(BaseHTTPRequestHandler):
        """Stands for all three nodes. It closes the first connection without a response, as in a crash."""

        def respond(self) -> None:
            received.append(self.command)
            if len(received) > 1:
                self.send_response(200)
                self.end_headers()

        do_GET = do_HEAD = do_PUT = do_DELETE = do_POST = respond

    proxy_port, node_port = free_ports(2)
    proxy = f"127.0.0.1:{proxy_port}"
    configuration = guide.nginx_configuration(proxy, [f"127.0.0.1:{node_port}"] * 3)
    option = "--head" if method == "HEAD" else f"-X{method}"
    with HTTPServer(("127.0.0.1", node_port), FailsOnce) as nodes, nginx(tmp_path, configuration):
        threading.Thread(target=nodes.serve_forever, args=(0.01,)).start()
        try:
            printed = must(
                ["curl", "-s", "-o", "/dev/null", "-w", "%{http_code}", option, f"http://{proxy}/kv/t/k"]
            )
        finally:
            nodes.shutdown()

    assert int(printed) == status
    assert received == [method] * copies
