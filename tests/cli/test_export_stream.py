"""`export` fails, and leaves no file, unless the node has streamed every table to its end.

A stand-in for the node sends prepared responses to POST /export.
"""

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from neumann.errors import Corrupt, Unavailable

pytestmark = pytest.mark.integration

ROW = {"key": "a", "value": 1, "revision": 1, "time": "2024-01-15T10:30:00Z"}


def event(kind, **data):
    return f"event: {kind}\ndata: {json.dumps(data)}\n\n"


NO_EXPIRIES = event("page", table="neumann_expiry", rows=[], is_last=True)
FIRST_PAGE = event("page", table="t", rows=[ROW], is_last=False)
LAST_PAGE = event("page", table="t", rows=[ROW | {"key": "b"}], is_last=True)


@pytest.fixture
def export(admin, tmp_path):
    """`export((status, text), ...)` exports the table t from a server that sends these responses in turn."""

    def run(*responses, is_chunked=False):
        remaining = iter(responses)

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self):
                self.rfile.read(int(self.headers["Content-Length"]))
                status, text = next(remaining)
                self.send_response(status)
                self.send_header("Content-Type", "text/event-stream" if status == 200 else "application/json")
                if is_chunked:  # The last chunk is missing, as when a proxy drops the connection.
                    self.send_header("Transfer-Encoding", "chunked")
                    text = f"{len(text):x}\r\n{text}\r\n"
                self.end_headers()
                self.wfile.write(text.encode())

        with HTTPServer(("127.0.0.1", 0), Handler) as server:
            threading.Thread(target=server.serve_forever, args=(0.01,)).start()
            try:
                url = f"http://127.0.0.1:{server.server_port}"
                return admin("export", "t", "--admin", url, "--output", tmp_path / "rows.jsonl")
            finally:
                server.shutdown()

    return run


def test_an_export_waits_for_a_leader(export, tmp_path):
    no_leader = json.dumps({"code": "unavailable", "error": "no leader"})

    assert export((503, no_leader), (200, NO_EXPIRIES + FIRST_PAGE + LAST_PAGE)).code == 0
    assert len((tmp_path / "rows.jsonl").read_text().splitlines()) == 2


@pytest.mark.parametrize(
    ("stream", "error"),
    [
        pytest.param("", Unavailable, id="no event"),
        pytest.param(NO_EXPIRIES, Unavailable, id="between tables"),
        pytest.param(NO_EXPIRIES + FIRST_PAGE, Unavailable, id="between pages"),
        pytest.param(NO_EXPIRIES + FIRST_PAGE + LAST_PAGE[:-9], Unavailable, id="inside a page"),
        pytest.param(
            NO_EXPIRIES + FIRST_PAGE + event("error", code="corrupt", error="a block", remedy=""),
            Corrupt,
            id="with an error",
        ),
    ],
)
def test_a_stream_that_ends_early_fails_the_export(export, tmp_path, stream, error):
    assert export((200, stream)).code == error.exit_code
    assert not list(tmp_path.iterdir())


def test_a_broken_connection_names_the_remedy_for_a_slow_pipe(export):
    """Bug: the advice was only to try again, and a proxy then disconnected the same slow reader again."""
    ended = export((200, NO_EXPIRIES + FIRST_PAGE), is_chunked=True)

    assert ended.code == Unavailable.exit_code
    assert "--output" in ended.err
