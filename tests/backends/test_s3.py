"""An object store as its service describes it, and with the files that the `aws` command reads."""

from __future__ import annotations

import base64
import hashlib
import http.client
import http.server
import logging
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from neumann.backends import s3 as objects
from neumann.backends.s3 import S3Backend
from neumann.errors import ConfigError
from tests import distant

THERE = f"s3://{distant.BUCKET}/objects"


class Front(http.server.ThreadingHTTPServer):
    """Passes requests on to a store, and keeps the headers of the puts. `refuses` names headers that this
    store does not know."""

    def __init__(self, port: int) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.store_port = port
        self.puts: list[dict[str, str]] = []
        self.refuses: set[str] = set()


class _Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def _pass_on(self) -> None:
        front = self.server
        assert isinstance(front, Front)
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        sent = {name.lower(): value for name, value in self.headers.items()}
        if self.command == "PUT":
            front.puts.append(sent)
        if front.refuses & sent.keys():
            code = b"<Error><Code>NotImplemented</Code><Message>A header is not implemented</Message></Error>"
            self._answer(501, {}, code)
            return
        connection = http.client.HTTPConnection("127.0.0.1", front.store_port)
        connection.request(self.command, self.path, body, sent)
        response = connection.getresponse()
        data = response.read()
        dropped = ("transfer-encoding", "connection", "date", "server")
        headers = {name: value for name, value in response.getheaders() if name.lower() not in dropped}
        connection.close()
        self._answer(response.status, headers, data)

    do_GET = do_PUT = do_HEAD = do_DELETE = _pass_on

    def _answer(self, status: int, headers: dict[str, str], data: bytes) -> None:
        self.send_response(status)
        for name, value in ({"Content-Length": str(len(data))} | headers).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, *_: object) -> None:
        """Print nothing."""


@pytest.fixture
def front(bucket: distant.Store, monkeypatch: pytest.MonkeyPatch) -> Iterator[Front]:
    """The store in the environment, with a front that can be looked at."""
    server = Front(bucket.port)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    for name, value in bucket.environ.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
    yield server
    server.shutdown()
    thread.join()
    server.server_close()


def test_each_put_has_a_checksum(front: Front) -> None:
    """A bucket with Object Lock refuses a put without one."""
    files = S3Backend(THERE)
    files.write("locked", b"data")
    files.replace("locked", b"more", files.read("locked"))
    assert files.read("locked").data == b"more"
    sums = [base64.b64encode(hashlib.md5(data).digest()).decode() for data in (b"data", b"more")]
    assert [put["content-md5"] for put in front.puts] == sums


def test_a_store_without_conditional_puts(front: Front, caplog: pytest.LogCaptureFixture) -> None:
    """It answers 501. The object is looked at before the put, and that is said once."""
    front.refuses = {"if-none-match", "if-match"}
    files, path = S3Backend(THERE), "plain"
    with caplog.at_level(logging.WARNING):
        files.create(path, b"one")
        with pytest.raises(FileExistsError):
            files.create(path, b"two")
        tag = files.read(path)
        files.replace(path, b"three", tag)
        with pytest.raises(FileExistsError):
            files.replace(path, b"four", tag)
    assert files.read(path).data == b"three"
    assert [record.getMessage() for record in caplog.records] == [
        "s3://backups has no conditional puts: let only one program write there"
    ]


def test_the_files_of_the_aws_command(front: Front, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A profile has the credentials, the region and the endpoint. Only AWS_PROFILE is in the environment."""
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_DEFAULT_REGION", "AWS_ENDPOINT_URL"):
        monkeypatch.delenv(name)
    (tmp_path / ".aws").mkdir()
    (tmp_path / ".aws/credentials").write_text("[backup]\naws_access_key_id = k\naws_secret_access_key = s\n")
    (tmp_path / ".aws/config").write_text(
        f"[profile backup]\nregion = eu-north-1\nendpoint_url = http://127.0.0.1:{front.server_port}\n"
    )
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("AWS_PROFILE", "backup")
    S3Backend(THERE).write("profile", b"")
    assert "Credential=k/" in front.puts[0]["authorization"]
    assert "/eu-north-1/s3/" in front.puts[0]["authorization"]
    monkeypatch.setenv("AWS_REGION", "eu-west-1")
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:1")
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", f"http://127.0.0.1:{front.server_port}")
    S3Backend(THERE).write("profile", b"")
    assert "/eu-west-1/s3/" in front.puts[1]["authorization"]


SETTINGS_THAT_ARE_WRONG: list[tuple[dict[str, str], str]] = [
    ({"AWS_ACCESS_KEY_ID": ""}, "no credentials for S3"),
    ({"AWS_SECRET_ACCESS_KEY": ""}, "missing: AWS_SECRET_ACCESS_KEY"),
    ({"AWS_PROFILE": "nothing"}, "profile .nothing. could not be found"),
    ({"AWS_ENDPOINT_URL": "127.0.0.1:9000"}, "Invalid endpoint: 127.0.0.1:9000; .*https://HOST:PORT"),
]


@pytest.mark.parametrize(("environ", "said"), SETTINGS_THAT_ARE_WRONG)
def test_settings_that_are_wrong_are_named_before_anything_is_asked(
    front: Front, environ: dict[str, str], said: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(objects, "_may_have_role", lambda: False)
    monkeypatch.setenv("HOME", str(tmp_path))
    for name, value in environ.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(ConfigError, match=said):
        S3Backend(THERE).probe()
