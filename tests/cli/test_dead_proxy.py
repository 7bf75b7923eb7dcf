"""All nodes are down, and `--admin` names their load balancer, which responds with an error of its own."""

import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from tests.support.months import Months


class Balancer(BaseHTTPRequestHandler):
    def do_GET(self):
        status, body = self.server.reply
        self.send_response(status)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture
def through_proxy(admin, tmp_path):
    """Runs a command on a repository, while the proxy responds with a status and a body."""

    def run(status, body, *words):
        proxy.reply = status, body
        return admin(*words, "--repo", months.path, "--admin", f"http://127.0.0.1:{proxy.server_port}")

    months = Months(tmp_path)
    months.pass_days(1)
    with HTTPServer(("127.0.0.1", 0), Balancer) as proxy:
        thread = threading.Thread(target=proxy.serve_forever, args=(0.01,))
        thread.start()
        yield run
        proxy.shutdown()
        thread.join()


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
