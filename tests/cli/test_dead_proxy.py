"""All nodes are down, and `--admin` names their load balancer, which responds with an error of its own.

The statuses 502, 503 and 504 mean that the balancer reaches no node. A restore compares its result with the
running cluster, if it can reach one. `admin(*words)` runs `neumann-admin`.
"""

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from neumann.errors import Corrupt, NeumannError, Unavailable
from tests.support.months import Months
from tests.support.statuses import leader_status

FAILED = NeumannError.exit_code
DOWN = Unavailable.exit_code


class Balancer(BaseHTTPRequestHandler):
    """Answers each request with the next of the server's `replies`."""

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
    """`through_proxy(status, body, *words)` runs a command on a repository. The proxy sends that reply."""

    def run(status, body, *words):
        proxy.replies = [(status, body)]
        return admin(*words, "--repo", months.path, "--admin", proxy.url)

    months = Months(tmp_path)
    months.pass_days(1)
    return run


@pytest.mark.parametrize(
    ("status", "body", "flags"),
    [
        pytest.param(502, b"<h1>Bad Gateway</h1>", ["--dry-run", "--data-dir"], id="HTML page"),
        pytest.param(
            503, b'{"code": 503, "message": "no healthy upstream"}', ["--to"], id="JSON of the proxy"
        ),
        pytest.param(504, b"", ["--as-new-cluster", "--data-dir"], id="empty body"),
    ],
)
def test_a_restore_continues_and_says_that_nothing_was_compared(through_proxy, tmp_path, status, body, flags):
    words = "restore", "--until", "latest", "--node-id", "n1", *flags, tmp_path / "new"

    ended = through_proxy(status, body, *words)

    assert ended.code == 0, ended.err
    assert ended.err.count("not compared") == 1, ended.err


@pytest.mark.parametrize(
    ("status", "body", "code"),
    [
        pytest.param(404, b"", FAILED, id="another status"),
        pytest.param(
            503, b'{"code": "corrupt", "error": "a bad file"}', Corrupt.exit_code, id="a node's error"
        ),
    ],
)
def test_other_errors_still_stop_a_restore(through_proxy, status, body, code):
    assert through_proxy(status, body, "restore", "--until", "latest", "--dry-run").code == code


def test_a_check_still_fails(through_proxy):
    assert through_proxy(502, b"", "verify").code == FAILED


@pytest.mark.parametrize("command", ["status", "cluster-status"])
@pytest.mark.parametrize(("status", "code"), [(502, DOWN), (503, DOWN), (504, DOWN), (404, FAILED)])
def test_status_exits_as_down_only_if_the_proxy_reaches_no_node(admin, proxy, command, status, code):
    """Bug: it exited 1, like a DEGRADED cluster."""
    proxy.replies = [(status, b"")]
    assert admin(command, "--admin", proxy.url).code == code


def test_status_waits_until_the_proxy_reaches_a_node(admin, proxy):
    """Bug: it gave up at the first 502."""
    proxy.replies = [(502, b""), (200, json.dumps(leader_status()).encode())]
    assert admin("status", "--wait", "60", "--admin", proxy.url).code == 0
