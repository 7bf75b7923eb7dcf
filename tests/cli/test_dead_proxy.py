"""All nodes are down, and `--admin` names their load balancer, which responds with an error of its own."""

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from tests.support.months import Months
from tests.support.statuses import leader_status


class Balancer(BaseHTTPRequestHandler):
    def do_GET(self):
        replies = self.server.replies
        status, body = replies.pop(0) if len(replies) > 1 else replies[0]
        self.send_response(status)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture
def proxy():
    """A proxy at `url` that sends its `replies` in order, and then repeats the last one."""
    with HTTPServer(("127.0.0.1", 0), Balancer) as server:
        server.url = f"http://127.0.0.1:{server.server_port}"
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture
def through_proxy(admin, proxy, tmp_path):
    """Runs a command on a repository, while the proxy responds with a status and a body."""

    def run(status, body, *words):
        proxy.replies = [(status, body)]
        return admin(*words, "--repo", months.path, "--admin", proxy.url)

    months = Months(tmp_path)
    months.pass_days(1)
    return run


@pytest.mark.parametrize(
    ("status", "body", "flags"),
    [
        (502, b"<h1>Bad Gateway</h1>", ["--dry-run", "--data-dir"]),
        (503, b'{"code": 503, "message": "no healthy upstream"}', ["--to"]),
        (504, b"", ["--as-new-cluster", "--data-dir"]),
    ],
)
def test_a_restore_continues_and_says_that_nothing_was_compared(through_proxy, tmp_path, status, body, flags):
    words = "restore", "--until", "latest", "--node-id", "n1", *flags, tmp_path / "new"
    ended = through_proxy(status, body, *words)
    assert ended.code == 0 and ended.err.count("not compared") == 1, ended.err


@pytest.mark.parametrize(
    ("status", "body", "code"), [(404, b"", 1), (503, b'{"code": "corrupt", "error": "a bad file"}', 5)]
)
def test_other_errors_still_stop_a_restore(through_proxy, status, body, code):
    assert through_proxy(status, body, "restore", "--until", "latest", "--dry-run").code == code


def test_a_check_still_fails(through_proxy):
    assert through_proxy(502, b"", "verify").code == 1


@pytest.mark.parametrize("command", ["status", "cluster-status"])
@pytest.mark.parametrize(("status", "code"), [(502, 8), (503, 8), (504, 8), (404, 1)])
def test_status_exits_as_down_only_if_the_proxy_reaches_no_node(admin, proxy, command, status, code):
    """Bug: it exited 1, like a DEGRADED cluster."""
    proxy.replies = [(status, b"")]
    assert admin(command, "--admin", proxy.url).code == code


def test_status_waits_until_the_proxy_reaches_a_node(admin, proxy):
    """Bug: it gave up at the first 502."""
    proxy.replies = [(502, b""), (200, json.dumps(leader_status()).encode())]
    assert admin("status", "--wait", "60", "--admin", proxy.url).code == 0
