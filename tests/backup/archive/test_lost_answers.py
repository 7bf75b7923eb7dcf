"""An object store behind a connection that breaks: the response to a put is lost, or the put is cut off."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from neumann.backends.router import Backends
from neumann.backup.archive.push import push
from neumann.env.disk import RealDisk
from neumann.errors import Unavailable
from tests.support import remotes
from tests.support.pushing import Node, make_node

pytestmark = pytest.mark.integration

DISK = RealDisk()


class Proxy:
    """A port in front of a store. It breaks the connection for the next `puts_cut` puts: after the store has
    answered, so that nobody gets the response, or with `early` before the whole body is sent."""

    def __init__(self, port: int) -> None:
        self.puts_cut = 0
        self.early = False
        self.cuts = 0
        self._store = port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        self._listener.close()

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            threading.Thread(target=self._serve, args=(client,), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        """Take one whole request and answer it, then end the connection."""
        with client, socket.create_connection(("127.0.0.1", self._store)) as store:
            head, _, body = self._read(client)
            is_cut = head.startswith(b"PUT") and self.puts_cut > 0
            self.puts_cut -= is_cut
            self.cuts += is_cut
            if is_cut and self.early:
                store.sendall(head + body[: len(body) // 2])
                return
            store.sendall(head.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n", 1) + body)
            response = b""
            while chunk := store.recv(65536):
                response += chunk
            if not is_cut:
                client.sendall(response)

    def _read(self, client: socket.socket) -> tuple[bytes, int, bytes]:
        data = b""
        while b"\r\n\r\n" not in data:
            data += client.recv(65536) or b"\r\n\r\n"
        head, _, body = data.partition(b"\r\n\r\n")
        fields = dict(line.lower().split(b": ", 1) for line in head.split(b"\r\n")[1:] if b": " in line)
        length = int(fields.get(b"content-length", b"0"))
        while len(body) < length and (chunk := client.recv(65536)):
            body += chunk
        return head + b"\r\n\r\n", length, body


@pytest.fixture
def proxy(bucket: remotes.Store, monkeypatch: pytest.MonkeyPatch) -> Iterator[Proxy]:
    """A connection to the store, which the environment's endpoint names instead of the store."""
    made = Proxy(bucket.port)
    for name, value in bucket.environ.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{made.port}")
    yield made
    made.close()


@pytest.fixture
def node(tmp_path: Path) -> Node[RealDisk]:
    return make_node(DISK, str(tmp_path / "node"))


@pytest.mark.parametrize("early", [pytest.param(False, marks=pytest.mark.release), True])
def test_a_put_whose_connection_breaks_is_retried(proxy: Proxy, node: Node[RealDisk], early: bool) -> None:
    """The store may have taken the put. The next one, which needs a free name, then finds the file itself."""
    root = f"s3://{remotes.BUCKET}/lost-{early}"
    places = Backends(DISK)
    proxy.early = early
    for path in node.files:
        proxy.puts_cut = 1
        assert push(DISK, path, places.backend(root)).did in ("copied", "there")
        assert proxy.puts_cut == 0
    assert proxy.cuts == len(node.files)
    assert places.list(root) == sorted(Path(path).name for path in node.files)
    for path in node.files:
        found = places.open(f"{root}/{Path(path).name}")
        assert found.pread(found.size(), 0) == Path(path).read_bytes()


def test_a_connection_that_stays_broken_is_a_failure_and_the_same_push_again_ends_it(
    proxy: Proxy, node: Node[RealDisk], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("neumann.backends.s3._TRIES", 1)
    root = f"s3://{remotes.BUCKET}/broken"
    proxy.puts_cut = 1
    with pytest.raises(Unavailable, match="the object store failed"):
        push(DISK, node.history_path, Backends(DISK).backend(root))
    assert push(DISK, node.history_path, Backends(DISK).backend(root)).did == "there"
